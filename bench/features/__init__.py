"""What does each feature cost, through each interface?"""
