"""How fast is taskmq beside other libraries?"""
