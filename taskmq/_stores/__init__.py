"""The class ``Store`` (base.py), and one package for each kind of store."""
