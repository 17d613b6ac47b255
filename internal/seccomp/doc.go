// Package seccomp limits the system calls of a process on Linux.
package seccomp
