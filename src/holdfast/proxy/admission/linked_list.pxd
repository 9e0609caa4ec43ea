# Types for compiling linked_list.py with Cython (tools/compile.py); the module itself is plain Python.

cimport cython


cdef class LinkedList


cdef class ListNode:
    cdef public LinkedList linked_list
    cdef public ListNode prev_node
    cdef public ListNode next_node


@cython.final
cdef class LinkedList:
    cdef public ListNode first
    cdef public ListNode last
    cdef public Py_ssize_t length

    @cython.locals(last=ListNode)
    cpdef append(self, ListNode node)

    @cython.locals(first=ListNode)
    cpdef prepend(self, ListNode node)

    @cython.locals(prev_node=ListNode, next_node=ListNode)
    cpdef remove(self, ListNode node)
