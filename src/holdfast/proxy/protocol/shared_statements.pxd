# Types for compiling shared_statements.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython

from holdfast.core.pgwire cimport headers
from holdfast.proxy.protocol.fast_batch cimport FastBatch
from holdfast.proxy.protocol.state_base cimport BackendState


cdef _touch(BackendState backend, bytes shared_name)


@cython.final
cdef class PreparedStatementMap:
    cdef public dict _definitions
    cdef public dict _pending_parses
    cdef public bint _has_unnamed
    cdef public bint has_unconfirmed_changes
    cdef public bint has_prepared
    cdef public bint may_have_stale_names
    cdef bytes _settings_key
    cdef bytes _last_definition
    cdef bytes _last_settings_key
    cdef bytes _last_shared_name
    cdef bytes _pending_settings_key

    cpdef on_attach(self)

    cpdef reconcile(self, dict prepared)

    @cython.locals(name_start=Py_ssize_t, definition=bytes, shared_name=bytes)
    cpdef bytes translate_fast(self, FastBatch batch, BackendState backend, bytes settings_key, dict shapes)

    cpdef record_fast_batch(self, FastBatch batch, BackendState backend, bytes settings_key, bint is_new)

    cpdef record_fast_query(self)
