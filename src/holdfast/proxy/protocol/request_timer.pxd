# Types for compiling request_timer.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython

from holdfast.core.pgwire cimport headers


cdef double[14] _BOUNDS_S
cdef int _BOUND_COUNT
cdef int _EXECUTING
cdef int _QUEUED
cdef int _IDLE
cdef int _IN_TRANSACTION
cdef int _READY_FOR_QUERY
cdef int _ERROR
cdef int _NOTICE
cdef int _NOTIFICATION
cdef int _SUCCEEDED
cdef int _FAILED_CLIENT
cdef int _FAILED_SERVICE


@cython.final
cdef class LatencyHistogram:
    cdef long long[15] _counts
    cdef double _sum_s
    cdef public long long failed_service
    cdef public long long failed_client

    @cython.locals(index=int)
    cpdef void add(self, double duration_s) noexcept


cdef class RequestObserver:
    cdef public double slow_s
    cdef public bint is_tracing
    cdef public double next_sample_s


@cython.final
cdef class RequestTimer:
    cdef public object session
    cdef public LatencyHistogram histogram
    cdef public bytes request
    cdef public object server
    cdef public int phase
    cdef public double hold_s
    cdef public double queue_s
    cdef public double execution_s
    cdef public double output_s
    cdef public str sqlstate
    cdef public bint is_cancelled
    cdef RequestObserver _observer
    cdef double _since_s
    cdef double _transaction_s
    cdef int _failure
    cdef bint _is_in_transaction
    cdef Py_ssize_t _unscanned_bytes

    cpdef void restart(self, double now_s) noexcept

    cpdef void enter(self, int phase, double now_s) noexcept

    cpdef void on_sent(self, object server, double now_s) noexcept

    @cython.locals(elapsed_s=double)
    cdef void _advance(self, double now_s) noexcept

    cpdef bint is_observed(self, double now_s) except -1

    @cython.locals(position=Py_ssize_t, size=Py_ssize_t, end=Py_ssize_t, kind=int, length="long long")
    cpdef scan(self, bytes data, double now_s)

    @cython.locals(duration_s=double)
    cpdef finish(self, int status, bytes text, double now_s)

    cdef void _end_transaction(self) noexcept
