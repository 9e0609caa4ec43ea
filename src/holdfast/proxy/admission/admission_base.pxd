# Cython declarations for the module of the same name (see tools/compile.py).

cimport cython

from holdfast.proxy.admission.limiter cimport ConcurrencyLimiter, Permit
from holdfast.core.pgwire cimport headers
from holdfast.proxy.net cimport syscalls


cdef class AdmissionBase:
    cdef public ConcurrencyLimiter limiter
    cdef public Py_ssize_t version
    cdef public dict _waiters

    @cython.locals(now_ms=double)
    cdef bint try_admit_fast(self, Permit permit, double now_s) except -1

    cdef release_at(self, Permit permit, double now_s)


cdef Py_ssize_t _BUCKET_MASK
cdef double _QUICK_MS


@cython.final
cdef class SessionUsage:
    cdef public Py_ssize_t salt
    cdef public Py_ssize_t running_hash
    cdef public Py_ssize_t bucket
    cdef public double began_ms
    cdef public double first_ms
    cdef public double transaction_began_ms
    cdef public Py_ssize_t position
    cdef public Py_ssize_t opening_hash
    cdef public unsigned long long completed_bits
    cdef public bint is_suspect


@cython.final
cdef class StatementCounter:
    cdef public bint is_enforcing
    cdef public bint restricts_writes
    cdef public object executions
    cdef public object running
    cdef public Py_ssize_t running_count
    cdef public Py_ssize_t min_window
    cdef public object windows
    cdef public dict bursts
    cdef public object on_burst_progress
    cdef public dict cheap_sessions
    cdef int[::1] _executions
    cdef int[::1] _running
    cdef int[::1] _windows
    cdef int[::1] _quick_hashes
    cdef double[::1] _shortest_ms

    @cython.locals(bucket=Py_ssize_t)
    cpdef Py_ssize_t get_bucket(self, Py_ssize_t statement_hash) except -1

    cpdef Py_ssize_t hash_statement(self, bytes data, Py_ssize_t start, SessionUsage usage) except -1

    @cython.locals(bucket=Py_ssize_t)
    cpdef begin(self, SessionUsage usage, Py_ssize_t statement_hash, bint is_first, double now_ms)

    @cython.locals(bucket=Py_ssize_t, index=Py_ssize_t, duration_ms=double, bit=cython.ulonglong)
    cpdef end(self, SessionUsage usage, double now_ms)

    @cython.locals(bucket=Py_ssize_t)
    cpdef bint is_window_full(self, Py_ssize_t statement_hash) except -1

    @cython.locals(sessions=dict)
    cpdef bint may_delay(self, SessionUsage usage, Py_ssize_t statement_hash) except -1
