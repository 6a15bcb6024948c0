"""Does a call cost more in a large store?"""
