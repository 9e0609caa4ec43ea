# Cython declarations for the module of the same name (see tools/compile.py).

cimport cython

from holdfast.admission.limiter cimport ConcurrencyLimiter, Permit
from holdfast.proxy.net cimport syscalls


cdef class AdmissionBase:
    cdef public ConcurrencyLimiter limiter
    cdef public Py_ssize_t version
    cdef public dict _waiters

    @cython.locals(now_ms=double)
    cdef bint try_admit_fast(self, Permit permit, double now_s) except -1

    cdef release_at(self, Permit permit, double now_s)
