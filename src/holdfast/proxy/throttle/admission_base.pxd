# Cython declarations for the module of the same name (see tools/compile.py).

cimport cython

from holdfast.admission.limiter cimport ConcurrencyLimiter, Permit
from holdfast.pgwire cimport headers
from holdfast.proxy.net cimport syscalls


cdef class AdmissionBase:
    cdef public ConcurrencyLimiter limiter
    cdef public Py_ssize_t version
    cdef public dict _waiters

    @cython.locals(now_ms=double)
    cdef bint try_admit_fast(self, Permit permit, double now_s) except -1

    cdef release_at(self, Permit permit, double now_s)


cdef Py_ssize_t _BUCKET_MASK


cdef class StatementCounter:
    cdef public bint is_counting
    cdef public bint is_enforcing
    cdef public object executions
    cdef unsigned int[::1] _executions
    cdef public bytearray throttled

    cpdef Py_ssize_t hash_statement(self, bytes data, Py_ssize_t start) except -1

    @cython.locals(statement_hash=Py_ssize_t, bucket=Py_ssize_t)
    cpdef count(self, Permit permit, bytes data, Py_ssize_t start, bint is_first)

    cdef bint may_throttle(self, Permit permit, bytes data, Py_ssize_t start) except -1
