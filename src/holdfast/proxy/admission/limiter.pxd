# Types for compiling limiter.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython

from holdfast.proxy.admission.linked_list cimport ListNode, LinkedList

cdef double _RECENT_MS


@cython.final
cdef class DatabaseStats:
    cdef public long long transactions
    cdef public long long inner_statements
    cdef public double transaction_ms
    cdef public double idle_in_transaction_ms
    cdef public double wait_ms
    cdef public long long received_bytes
    cdef public long long sent_bytes


cdef class ClassQueue


@cython.final
cdef class Permit(ListNode):
    cdef public object traffic_class
    cdef public ClassQueue queue
    cdef public bint is_admitted
    cdef public double since_ms
    cdef public object holder
    cdef public str tenant
    cdef public object charged_tenant
    cdef public DatabaseStats stats
    cdef public double idle_ms
    cdef public double idle_since_ms
    cdef public bint is_throttled
    cdef public double excluded_until_ms


@cython.final
cdef class ClassQueue:
    cdef public object settings
    cdef public dict waiting
    cdef public LinkedList short_running
    cdef public bint is_removed
    cdef public set long_running
    cdef public double virtual_time
    cdef public Py_ssize_t rejected
    cdef public object quota
    cdef public dict tenants
    cdef public Py_ssize_t max_concurrency_percent
    cdef public Py_ssize_t throttle_limit
    cdef public Py_ssize_t completed
    cdef public double completed_ms


@cython.final
cdef class DurationBuffer:
    cdef double[::1] _ring
    cdef Py_ssize_t _next
    cdef Py_ssize_t _count

    cdef add(self, double duration_ms)


@cython.final
cdef class ConcurrencyLimiter:
    cdef public double long_running_ms
    cdef public object limit
    cdef public Py_ssize_t queued_total
    cdef public Py_ssize_t peak
    cdef public DurationBuffer durations_ms
    cdef Py_ssize_t _short_running
    cdef Py_ssize_t _long_running
    cdef public Py_ssize_t completed
    cdef public double last_completed_ms
    cdef double _queueing_since_ms
    cdef Py_ssize_t _completed_before_queueing
    cdef double _virtual_time
    cdef public dict queues

    @cython.locals(queue=ClassQueue, limit=Py_ssize_t)
    cpdef bint try_admit_fast(self, Permit permit, double now_ms) except -1

    @cython.locals(linked_list=LinkedList, stats=DatabaseStats, duration_ms=double)
    cpdef complete(self, Permit permit, double now_ms)

    @cython.locals(queue=ClassQueue)
    cpdef record_service(self, Permit permit, double duration_ms, double now_ms)

    cpdef release(self, Permit permit)

    @cython.locals(queue=ClassQueue)
    cdef ClassQueue _resolve_queue(self, Permit permit)

    cdef _admit(self, Permit permit, ClassQueue queue, double now_ms, bint force)
