# Cython declarations for fast_path.py (see tools/compile.py).

cimport cython

from holdfast.proxy.admission.limiter cimport DatabaseStats, Permit
from holdfast.proxy.endpoint.token_source cimport TokenSource
from holdfast.proxy.net cimport syscalls
from holdfast.proxy.admission.admission_base cimport AdmissionBase, SessionUsage, StatementCounter
from holdfast.proxy.routing.route_cache cimport RouteCache, OptionalFeature
from holdfast.proxy.pool.server_connection_base cimport ServerConnectionBase
from holdfast.proxy.pool.pool cimport Pool, PoolWaiter, QueuedSession
from holdfast.proxy.net.reactor cimport Socket
from holdfast.proxy.pool.handle cimport PoolHandle
from holdfast.core.pgwire cimport headers
from holdfast.proxy.protocol.activity cimport UnverifiedStatements, CatalogCheckSchedule
from holdfast.proxy.protocol.fast_batch cimport FastBatch
from holdfast.proxy.protocol.state_base cimport SessionStateBase
from holdfast.proxy.protocol.response_queue cimport ResponseQueue
from holdfast.proxy.protocol.responses cimport ResponseTracker
from holdfast.proxy.protocol.transaction_record cimport TransactionRecord
from holdfast.proxy.protocol.request_timer cimport RequestTimer
from holdfast.proxy.session.exchange cimport Exchange
from holdfast.proxy.session.permits cimport Permits
from holdfast.proxy.session.server_links cimport ServerLink, ServerLinks


cdef int _IDLE
cdef int _HIDES_WARNINGS
cdef int _HELD
cdef int _QUEUED
cdef int _NO_WRITES
cdef int _CERTAIN_WRITES
cdef int _OFF
cdef int _FAST_READY
cdef int _FAST_RUNNING
cdef int _FAST_POOL_WAIT
cdef int _FAST_ADMISSION_WAIT
cdef double _SLOW_COMMIT_S


cdef class FastPath(QueuedSession):
    cdef object _session
    cdef Exchange _exchange
    cdef ServerLinks _links
    cdef Permits _permits
    cdef RequestTimer _timer
    cdef DatabaseStats _stats
    cdef int _phase
    cdef readonly object wait
    cdef public Socket socket
    cdef RouteCache _route_cache
    cdef AdmissionBase _admission
    cdef StatementCounter _throttle
    cdef Py_ssize_t _statement_hash
    cdef OptionalFeature _quarantine
    cdef TokenSource _commit_tracker
    cdef bytes _token_suffix
    cdef OptionalFeature _stale_cache
    cdef public bint is_unused
    cdef object router
    cdef public PoolWaiter _reusable_waiter

    @cython.locals(now_s=double)
    cdef on_data(self, Socket sock, bytes data)

    cdef bytes _withdraw_batch(self)

    cdef _restart_timer(self, double now_s)

    cdef _dispatch_client_data(self, bytes data, double now_s)

    @cython.locals(batch=FastBatch, now_s=double, response=bytes, catalog=CatalogCheckSchedule, activity=UnverifiedStatements, shape=Py_ssize_t, is_exempt=bint, is_first=bint)
    cdef _dispatch_server_data(self, bytes data)

    @cython.locals(server=ServerConnectionBase)
    cdef bint _may_need_verification(self, double now_s) except -1

    cdef bint _record_batch(self, ServerConnectionBase server, bytes response, double now_s) except -1

    cdef bint _is_known_available(self, double now_s) except -1

    @cython.locals(batch=FastBatch, pool_handle=PoolHandle, server=ServerConnectionBase, is_idle=bint, is_acquired=bint, waiter=PoolWaiter, needs_catalog=bint)
    cdef bint _try_forward(self, bytes data, double now_s) except -1

    @cython.locals(pool_handle=PoolHandle, server=ServerConnectionBase, now_s=double, waiter=PoolWaiter)
    cpdef bint resume_after_admission(self) except -1

    cdef _set_phase(self, int phase, object wait)

    @cython.locals(batch=FastBatch, pool_handle=PoolHandle)
    cpdef bint try_send_routed(self, ServerConnectionBase server, bytes data) except -1

    @cython.locals(is_guarded=bint)
    cdef bint _needs_general_path(self) except -1
    cdef bint _needs_catalog(self, double now_s) except -1

    @cython.locals(batch=FastBatch, pool_handle=PoolHandle, permit=Permit, admission=AdmissionBase, data=bytes)
    cdef bint _send(self, ServerConnectionBase server, bint is_idle, double now_s) except -1

    @cython.locals(server=ServerConnectionBase)
    cdef ServerConnectionBase _acquire_server_fast(self, PoolHandle pool_handle, double now_s)

    @cython.locals(batch=FastBatch, argument_count=int, has_written=bint)
    cdef bytes _add_token(self, ServerConnectionBase server, bytes data)

    @cython.locals(batch=FastBatch, is_forced=bint)
    cdef bytes _add_autocommit_token(self, ServerConnectionBase server, bytes data)

    @cython.locals(batch=FastBatch)
    cdef bytes _issue_token(self, ServerConnectionBase server)

    cpdef bytes build_token_content(self, bytes token)

    @cython.locals(pool_handle=PoolHandle, replies=ResponseTracker, is_ready=bint, data=bytes)
    cdef on_server_assigned(self, ServerConnectionBase server, PoolWaiter waiter, double now_s)

    @cython.locals(pool_handle=PoolHandle, state=SessionStateBase, is_new=bint, response_queue=ResponseQueue, previous_status=int)
    cdef _complete_batch(self, FastBatch batch, double now_s)

    @cython.locals(response_queue=ResponseQueue, writes=int)
    cdef _record_writes(self, FastBatch batch, double now_s)

    @cython.locals(server=ServerConnectionBase)
    cdef _release_server_fast(self, PoolHandle pool_handle, double now_s)
