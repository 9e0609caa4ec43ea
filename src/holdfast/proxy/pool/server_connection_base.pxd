# Cython declarations for the module of the same name (see tools/compile.py).

cimport cython

from holdfast.proxy.admission.linked_list cimport ListNode
from holdfast.proxy.net.reactor cimport DataHandler, Socket
from holdfast.proxy.protocol.state_base cimport BackendState
from holdfast.core.pgwire.parameters cimport ServerParameters


cdef class ServerConnectionBase(ListNode):
    cdef public ServerParameters parameters
    cdef public BackendState backend_state
    cdef public int status
    cdef public bint on_hold
    cdef public double opened_s
    cdef public str token_prefix
    cdef public int pending_cancels
    cdef public bint has_unconfirmed_cancel
    cdef public double cancelled_s
    cdef public int commit_flags
    cdef public long long validated_version
    cdef public bint is_write_buffer_full
    cdef public object output
    cdef public Socket socket
    cdef public object idle_handler
    cdef public object _transport
    cdef public object _session
    cdef public object _lost_reason

    cdef bint is_connected(self) except -1

    cdef attach_handler(self, object session, DataHandler handler)
