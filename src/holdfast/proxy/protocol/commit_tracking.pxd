# Types for compiling commit_tracking.py with Cython (tools/compile.py); the module itself is plain Python.

cdef bint _has_inner_semicolon(bytes text) except -1

cdef bint _contains(bytes text, bytes part) except -1

cpdef classify_writes(bytes text, bytes tag)

cpdef bytes encode_value(bytes value)
