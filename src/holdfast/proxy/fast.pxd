# Types for compiling fast.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython

from holdfast.core.admission.gate cimport Permit, Tally
from holdfast.proxy cimport syscalls
from holdfast.proxy.door cimport Door
from holdfast.proxy.footing cimport Footing, Switched
from holdfast.proxy.link cimport Link
from holdfast.proxy.pool cimport Pool, Queued, Waiter
from holdfast.proxy.reactor cimport Wire
from holdfast.proxy.sharing cimport Share
from holdfast.wire cimport heads
from holdfast.wire.activity cimport Activity, Schedule
from holdfast.wire.flight cimport Flight
from holdfast.wire.held cimport Kept
from holdfast.wire.owed cimport Ledger
from holdfast.wire.replies cimport Replies
from holdfast.wire.requests cimport Requests


cdef int _IDLE
cdef int _HIDES_WARNINGS
cdef double _SLOW_COMMIT_S


cdef class FastPath(Queued):
    cdef public Link current
    cdef public Wire wire
    cdef public object lane
    cdef public object _client
    cdef public object _login
    cdef Footing _footing
    cdef Door _door
    cdef Switched _quarantine
    cdef Switched _commit_guard
    cdef Switched _stale
    cdef public Share _share
    cdef public Requests _requests
    cdef public Kept _state
    cdef public Activity _activity
    cdef public Schedule _catalog
    cdef public Tally _tally
    cdef public Replies _replies
    cdef public object _client_cutter
    cdef public Permit _permit
    cdef public Py_ssize_t _permit_version
    cdef public bint _is_client_busy
    cdef public bint _is_unused
    cdef public bint hears_answers
    cdef public bint _may_fly
    cdef public bint _is_quiet
    cdef public double _asked_ms
    cdef public double _sent_s
    cdef public object _custody
    cdef public object _keeping
    cdef public Flight _flight
    cdef public bytes _unanswered
    cdef public Waiter _waiter

    cdef public Waiter _place
    cdef public object _at_gate

    cdef hear(self, Wire wire, bytes data)

    cdef _hear_client(self, bytes data)

    @cython.locals(flight=Flight, now_s=double, answer=bytes, catalog=Schedule, activity=Activity, shape=Py_ssize_t, is_exempt=bint)
    cdef _hear_server(self, bytes data)

    @cython.locals(server=Link)
    cdef bint _may_need_verification(self, double now_s) except -1

    cdef bint _record_flight(self, Link server, bytes answer, double now_s) except -1

    cdef bint _surely_serves(self, double now_s) except -1

    @cython.locals(flight=Flight, share=Share, server=Link, is_idle=bint, is_borrowed=bint, now_s=double)
    cdef bint _take_off(self, bytes data) except -1

    @cython.locals(share=Share, server=Link, now_s=double)
    cpdef bint go_in(self) except -1

    cdef bint _needs_full_way(self) except -1

    @cython.locals(flight=Flight, share=Share, permit=Permit, door=Door, data=bytes)
    cdef bint _send(self, Link server, bint is_idle, double now_s) except -1

    @cython.locals(server=Link)
    cdef Link _borrow_at_once(self, Share share, double now_s)

    cdef _has_at_once(self, Share share, Link server)

    @cython.locals(share=Share, replies=Replies, flight=Flight, is_ready=bint, data=bytes)
    cdef served(self, Link server, Waiter waiter, double now_s)

    @cython.locals(share=Share, state=Kept, is_new=bint, ledger=Ledger, was=int)
    cdef _arrive(self, Flight flight, double now_s)

    @cython.locals(server=Link)
    cdef _give_back(self, Share share, double now_s)
