# Cython declarations for the module of the same name (see tools/compile.py).

cimport cython

from holdfast.proxy.protocol.fast_batch cimport FastBatch
from holdfast.proxy.protocol.requests cimport RequestTracker
from holdfast.proxy.protocol.responses cimport ResponseTracker
from holdfast.proxy.protocol.state_base cimport SessionStateBase
from holdfast.proxy.protocol.transaction_record cimport TransactionRecord


cdef int _IDLE


@cython.final
cdef class Exchange:
    cdef readonly object parser
    cdef public bint is_forwarding
    cdef readonly RequestTracker requests
    cdef readonly SessionStateBase state
    cdef readonly ResponseTracker replies
    cdef readonly FastBatch fast_batch
    cdef readonly object attempt
    cdef public TransactionRecord record
    cdef public object result_recorder
    cdef public double statement_started_ms
    cdef public double sent_s

    cpdef record_for_replay(self, bytes data)

    cpdef clear_record(self)
