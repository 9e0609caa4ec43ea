# Types for compiling commit_tracking.py with Cython (tools/compile.py); the module itself is plain Python.

cdef bint _has_inner_semicolon(bytes text) except -1

cdef str _find_first_word(bytes text)

cpdef classify_writes(bytes text, bytes tag)

cpdef bytes encode_value(bytes value)
