"""An app's configuration and the sources of its settings."""
