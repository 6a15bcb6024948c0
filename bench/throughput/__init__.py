"""How many tasks does a store carry, and at what cost?"""
