# Cython declarations for the module of the same name (see tools/compile.py).

cimport cython

from holdfast.proxy.routing.route_cache cimport OptionalFeature


cdef bytes _LSN_LENGTH
cdef double _MAX_LATENCY_RATIO
cdef double _LATENCY_MARGIN_S
cdef double _MAX_READ_DELAY_S


cdef class TokenSource(OptionalFeature):
    cdef public long long commits
    cdef public object read_random
    cdef long long _epoch
    cdef unsigned long long _lsn
    cdef double _sent_s
    cdef double _latency_s
    cdef public double last_commit_s
    cdef public double first_commit_s
    cdef public double commit_interval_s

    @cython.locals(latency_s=double, committed_s=double)
    cpdef record_commit(self, double sent_s, double now_s)

    @cython.locals(text=str)
    cpdef tuple issue_token(self, str prefix, long long epoch, long long pid, double checked_s)

    cpdef bint record_token_row(self, long long epoch, bytes row, double sent_s) except -1

    cpdef record_lsn(self, long long epoch, unsigned long long lsn, double sent_s)
