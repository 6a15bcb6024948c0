"""What does a feature cost, relative to plain tasks?"""
