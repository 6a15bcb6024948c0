"""An app's inbox: a table of the application, whose rows workers turn into tasks."""
