# Types for compiling sharing.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython

from holdfast.model.row cimport LinkedList
from holdfast.proxy.link cimport ServerConnectionBase
from holdfast.proxy.pool cimport Pool
from holdfast.wire.held cimport BackendState, SessionStateBase
from holdfast.wire.sharing cimport PreparedStatementMap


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

    @cython.locals(backend_state=BackendState)
    cpdef release(self, SessionStateBase state, ServerConnectionBase server, double now_s)

    @cython.locals(backend_state=BackendState)
    cdef _record_backend_state(self, SessionStateBase state, ServerConnectionBase server)
