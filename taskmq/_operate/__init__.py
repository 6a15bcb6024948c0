"""What operators do and ask: actions, the explanation of a wait, and moves between stores."""
