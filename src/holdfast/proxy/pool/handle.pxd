# Cython declarations for the module of the same name (see tools/compile.py).

cimport cython

from holdfast.proxy.admission.linked_list cimport LinkedList
from holdfast.proxy.pool.server_connection_base cimport ServerConnectionBase
from holdfast.proxy.pool.pool cimport Pool
from holdfast.proxy.protocol.state_base cimport BackendState, SessionStateBase
from holdfast.proxy.protocol.shared_statements cimport PreparedStatementMap


@cython.final
cdef class PoolHandle:
    cdef public Pool pool
    cdef public PreparedStatementMap names
    cdef str _application_name

    @cython.locals(server=ServerConnectionBase)
    cpdef ServerConnectionBase peek_matching(self, SessionStateBase state, double now_s)

    @cython.locals(server=ServerConnectionBase, idle=LinkedList)
    cdef ServerConnectionBase _find_matching(self, SessionStateBase state, double now_s)

    @cython.locals(backend_state=BackendState)
    cpdef bint has_session_state(self, SessionStateBase state, ServerConnectionBase server) except -1

    cpdef release(self, SessionStateBase state, ServerConnectionBase server, double now_s)

    @cython.locals(backend_state=BackendState)
    cpdef record_release(self, SessionStateBase state, ServerConnectionBase server)

    @cython.locals(backend_state=BackendState)
    cdef _record_backend_state(self, SessionStateBase state, ServerConnectionBase server)
