# Types for compiling transaction_record.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython


cdef Py_ssize_t _RECORD_BYTES_MAX
cdef Py_ssize_t _PART_OVERHEAD_BYTES


@cython.final
cdef class RecordMemory:
    cdef public Py_ssize_t limit_bytes
    cdef public Py_ssize_t used_bytes


@cython.final
cdef class TransactionRecord:
    cdef RecordMemory _memory
    cdef Py_ssize_t _size_bytes
    cdef double _response_s
    cdef double _started_s
    cdef public list requests
    cdef public list responses
    cdef public double execution_s
    cdef public object discard_reason

    cpdef bint add_request(self, bytes data, bint is_idle) except -1

    cpdef add_response(self, bytes data, double sent_s, double now_s)

    cdef bint _reserve(self, Py_ssize_t size_bytes) except -1

    cpdef clear(self)
