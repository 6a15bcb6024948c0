"""Do customers affect each other? ``floods`` and ``fleet`` measure that under load."""
