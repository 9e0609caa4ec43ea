# Cython declarations for the module of the same name (see tools/compile.py).

cimport cython

from holdfast.proxy.admission.linked_list cimport ListNode, LinkedList
from holdfast.proxy.net cimport syscalls
from holdfast.proxy.routing.route_cache cimport RouteCache
from holdfast.proxy.pool.server_connection_base cimport ServerConnectionBase
from holdfast.proxy.net.reactor cimport DataHandler, Socket


cdef class PoolWaiter


cdef class QueuedSession(DataHandler):
    cdef on_server_assigned(self, ServerConnectionBase server, PoolWaiter waiter, double now_s)


@cython.final
cdef class PoolWaiter(ListNode):
    cdef object _future
    cdef bint _is_awaited
    cdef QueuedSession _session
    cdef public bint is_held
    cdef public double since_s

    cdef reuse(self, QueuedSession session, double since_s)

    cpdef bint is_done(self) except -1

    @cython.locals(session=QueuedSession)
    cdef bint assign(self, ServerConnectionBase server, double now_s) except -1


cdef class IdleConnectionHandler(DataHandler):
    cdef public object parser
    cdef public ServerConnectionBase server
    cdef public double idle_since_s

    cdef on_data(self, Socket sock, bytes data)


@cython.final
cdef class Pool:
    cdef object __weakref__
    cdef public object key
    cdef public str traffic_class
    cdef public object limits
    cdef public object rules
    cdef public object clock
    cdef public Py_ssize_t open_count
    cdef public object outdated
    cdef public LinkedList idle
    cdef public LinkedList _wait_queue
    cdef object _timeout_timer
    cdef RouteCache _route_cache
    cdef public bint is_lifo
    cdef Py_ssize_t _size
    cdef double _lifetime_s

    cdef double _now_s(self) except? -1

    @cython.locals(idle_handler=IdleConnectionHandler, server=ServerConnectionBase, is_intact=bint)
    cpdef ServerConnectionBase peek_at(self, double now_s)

    cpdef ServerConnectionBase peek(self)

    cpdef acquire_peeked(self)

    @cython.locals(route_cache=RouteCache)
    cdef bint _is_usable(self, ServerConnectionBase server, double now_s) except -1

    cdef ServerConnectionBase _next_idle(self)

    cpdef PoolWaiter enqueue_if_exhausted(self, QueuedSession session, PoolWaiter reusable_waiter, double now_s)

    @cython.locals(waiter=PoolWaiter)
    cpdef PoolWaiter enqueue_first_if_exhausted(self, QueuedSession session, PoolWaiter reusable_waiter, double now_s)

    @cython.locals(waiter=PoolWaiter)
    cpdef PoolWaiter enqueue(self, QueuedSession session, PoolWaiter reusable_waiter, double now_s)

    @cython.locals(waiter=PoolWaiter, since_s=double)
    cdef PoolWaiter _prepare_waiter(self, QueuedSession session, PoolWaiter reusable_waiter, double now_s)

    @cython.locals(now_s=double, is_expired=bint, is_usable=bint, waiter=PoolWaiter, idle_handler=IdleConnectionHandler)
    cpdef put_at(self, ServerConnectionBase server, double monotonic_s)

    cpdef put(self, ServerConnectionBase server)
