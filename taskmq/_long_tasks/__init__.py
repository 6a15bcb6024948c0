"""Long tasks: checkpoints, cursors, waits, children and streams. docs/long-tasks.md states their replay rule."""
