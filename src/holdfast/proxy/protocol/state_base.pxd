# Types for compiling state_base.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython


@cython.final
cdef class BackendState:
    cdef public object application_name
    cdef public object process_id
    cdef public int token_argument_count
    cdef public dict settings
    cdef public dict prepared
    cdef public bint has_own_sequences
    cdef public double unchecked_s
    cdef public bint has_quit


cdef class SessionStateBase:
    cdef public dict settings
    cdef public dict prepared
    cdef public dict shapes
    cdef public frozenset stale
    cdef public dict previous_prepared
    cdef public bytes last_parse
    cdef public frozenset pins
    cdef public frozenset prepared_by_sql
    cdef public bint has_reset_application_name
    cdef public list _uncommitted
    cdef public bytes _settings_key_cache
    cdef public bytes _transaction_key

    cdef bytes get_settings_key(self)

    cdef bint has_same_settings(self, BackendState backend) except -1

    cdef _save_previous(self, bytes name)

    cdef _remove_shape(self, bytes name)
