# Cython declarations for base.py (see tools/compile.py).

from holdfast.proxy.admission.limiter cimport Permit, DatabaseStats
from holdfast.proxy.pool.handle cimport PoolHandle
from holdfast.proxy.pool.pool cimport QueuedSession
from holdfast.proxy.pool.server_connection_base cimport ServerConnectionBase
from holdfast.proxy.protocol.activity cimport UnverifiedStatements, CatalogCheckSchedule
from holdfast.proxy.protocol.request_timer cimport RequestTimer
from holdfast.proxy.protocol.requests cimport RequestTracker
from holdfast.proxy.protocol.responses cimport ResponseTracker
from holdfast.proxy.protocol.state_base cimport SessionStateBase


cdef tuple _PHASES
cdef int _PHASE_COUNT
cdef bytes _IS_LEGAL


cdef class SessionBase(QueuedSession):
    cdef readonly ServerConnectionBase server
    cdef public object endpoint
    cdef public object client
    cdef public object login
    cdef public object pool_key
    cdef public PoolHandle pool_handle
    cdef public RequestTracker requests
    cdef public SessionStateBase state
    cdef public UnverifiedStatements activity
    cdef public CatalogCheckSchedule catalog
    cdef public DatabaseStats _stats
    cdef public ResponseTracker replies
    cdef public object client_parser
    cdef public RequestTimer timer
    cdef public Permit permit
    cdef public Py_ssize_t permit_version
    cdef public bint is_client_backlogged
    cdef int _phase
    cdef public bint _is_forwarding
    cdef readonly object _phase_data
    cdef readonly object routed
    cdef readonly object attempt
    cdef public object _reuse_candidate
    cdef readonly object _parked
    cdef tuple _primary_trackers
    cdef PoolHandle _standby_handle

    cdef _set_phase(self, int phase, object data)

    cdef _attach_fast(self, PoolHandle pool_handle, ServerConnectionBase server)

    cdef void _detach_fast(self) noexcept
