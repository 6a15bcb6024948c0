"""Long tasks: checkpoints, cursors, waits, children and streams. docs/guides/long-tasks.md states their replay rule."""
