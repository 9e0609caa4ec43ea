# Types for compiling requests.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython


@cython.final
cdef class RequestTracker:
    cdef public bint may_have_skipped
    cdef public int commit_flags
    cdef public dict texts
    cdef public dict portals

    cpdef clear_portals(self)
