# Types for compiling response_queue.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython


@cython.final
cdef class ResponseQueue:
    cdef public object _queue
    cdef public bint _copying
    cdef public Py_ssize_t _ignored_syncs
    cdef public list control_tags
    cdef public int status
    cdef public int writes
    cdef public bint is_skipping
    cdef public bint in_batch
    cdef public bint has_executed
    cdef public bint batch_failed
    cdef public bint is_status_outdated
    cdef public bint withholds_result
