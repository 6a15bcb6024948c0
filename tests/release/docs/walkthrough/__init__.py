"""Follow a page of the manual as a reader does: save its files, run its commands, and compare their output.

docs/development/writing.md describes the code blocks and comments that a page can use.
"""
