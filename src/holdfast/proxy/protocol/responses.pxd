# Types for compiling responses.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython

from holdfast.proxy.protocol.state_base cimport BackendState, SessionStateBase
from holdfast.proxy.protocol.response_queue cimport ResponseQueue
from holdfast.core.pgwire.parameters cimport ServerParameters
from holdfast.proxy.protocol.requests cimport RequestTracker
from holdfast.proxy.protocol.shared_statements cimport PreparedStatementMap


@cython.final
cdef class ResponseTracker:
    cdef public ResponseQueue queue
    cdef public ServerParameters reported_parameters
    cdef public object abandon_reason
    cdef public object fatal
    cdef public object error
    cdef public bint is_commit_unconfirmed
    cdef public bint became_idle
    cdef public Py_ssize_t completed_count
    cdef public bint has_failed
    cdef public bint has_written
    cdef RequestTracker _requests
    cdef SessionStateBase _state
    cdef PreparedStatementMap _names
    cdef public object _decoder
    cdef ServerParameters _parameters
    cdef BackendState _backend
    cdef public object long_reports
    cdef public object token_row
    cdef public object process_id

    cpdef record_tag(self, bytes tag)

    @cython.locals(reported=ServerParameters)
    cpdef bint try_attach_fast(self, ServerParameters parameters, BackendState backend) except -1
