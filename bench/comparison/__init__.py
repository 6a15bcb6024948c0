"""How fast is taskmq compared with other libraries?"""
