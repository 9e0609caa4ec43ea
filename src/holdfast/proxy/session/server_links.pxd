# Cython declarations for the module of the same name (see tools/compile.py).

cimport cython

from holdfast.proxy.net.reactor cimport DataHandler
from holdfast.proxy.pool.handle cimport PoolHandle
from holdfast.proxy.pool.server_connection_base cimport ServerConnectionBase
from holdfast.proxy.protocol.activity cimport UnverifiedStatements, CatalogCheckSchedule
from holdfast.proxy.session.exchange cimport Exchange
from holdfast.proxy.session.permits cimport Permits


@cython.final
cdef class ServerLink:
    cdef readonly ServerConnectionBase server
    cdef readonly PoolHandle pool_handle
    cdef readonly CatalogCheckSchedule catalog
    cdef readonly UnverifiedStatements activity
    cdef readonly object routed


@cython.final
cdef class ServerLinks:
    cdef readonly object endpoint
    cdef readonly object login
    cdef Exchange _exchange
    cdef Permits _permits
    cdef object _timer
    cdef readonly object pool_key
    cdef readonly ServerLink primary
    cdef readonly ServerLink current
    cdef readonly object parked
    cdef PoolHandle _standby_handle
    cdef public bint is_client_backlogged
    cdef public bint routes_reads

    @cython.locals(link=ServerLink)
    cpdef attach(self, ServerConnectionBase server, object routed, object session, DataHandler handler)

    cdef attach_fast(self, PoolHandle pool_handle, ServerConnectionBase server, object session, DataHandler handler)

    cdef void detach_fast(self) noexcept
