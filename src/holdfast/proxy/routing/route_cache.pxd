# Cython declarations for the module of the same name (see tools/compile.py).

cimport cython

from holdfast.proxy.net cimport syscalls


cdef class Versioned:
    cdef public long long version


@cython.final
cdef class LeaseDeadline:
    cdef public double expires_s
    cdef object _clock

    cpdef double now_s(self) except? -1

    cpdef bint is_valid(self) except -1

    cpdef bint is_valid_at(self, double now_s) except -1


cdef class OptionalFeature:
    cdef public bint is_enabled


@cython.final
cdef class RouteCache:
    cdef public Versioned routing
    cdef public LeaseDeadline lease_deadline
    cdef public bint is_failing
    cdef public long long cached_version
    cdef public bint has_target

    @cython.locals(is_current=bint)
    cpdef bint is_known_available(self, double now_s) except -1
