# Cython declarations for the module of the same name (see tools/compile.py).

cimport cython

from holdfast.proxy.admission.admission_base cimport AdmissionBase, SessionUsage
from holdfast.proxy.admission.limiter cimport Permit
from holdfast.proxy.protocol.request_timer cimport RequestTimer


@cython.final
cdef class Permits:
    cdef object _endpoint
    cdef AdmissionBase _admission_control
    cdef RequestTimer _timer
    cdef readonly SessionUsage usage
    cdef readonly object quarantine
    cdef public object throttling
    cdef readonly Permit admission
    cdef public Py_ssize_t version

    cdef release_completed(self, double now_s)
