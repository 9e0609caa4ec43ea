# Types for compiling parameters.py with Cython (tools/compile.py); the module itself is plain Python.


cdef class ServerParameters(dict):
    cdef public object equality_key

    cpdef bint equals(self, ServerParameters other) except -1
