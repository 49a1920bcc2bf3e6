// Delays a server's syncs with a seccomp filter. A preloaded library would miss etcd, because Go makes
// its system calls without the C library.

package main

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"runtime"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// launchCommand is the first argument with which this program replaces itself by a server.
const launchCommand = "launch"

// notification is the kernel's seccomp_notif.
type notification struct {
	id        uint64
	thread    uint32
	_         uint32
	call      int32
	_         uint32
	_         uint64
	arguments [6]uint64
}

// response is the kernel's seccomp_notif_resp.
type response struct {
	id    uint64
	_     int64
	_     int32
	flags uint32
}

// disk delays the syncs of one process.
type disk struct {
	// delay is in nanoseconds.
	delay atomic.Int64
}

// launch installs the filter, sends its descriptor to the socket at path, and becomes the server. It
// returns only after an error.
func launch(path string, words []string) error {
	program, err := exec.LookPath(words[0])
	if err != nil {
		return err
	}
	socket, err := net.DialUnix("unix", nil, &net.UnixAddr{Name: path})
	if err != nil {
		return err
	}

	// A filter belongs to a thread.
	runtime.LockOSThread()
	listener, err := installFilter()
	if err != nil {
		return fmt.Errorf("cannot install a seccomp filter: %w", err)
	}
	if _, _, err := socket.WriteMsgUnix([]byte{0}, unix.UnixRights(listener), nil); err != nil {
		return err
	}
	return unix.Exec(program, words, os.Environ())
}

// installFilter makes the calls that may sync wait for a response, and returns its descriptor for them.
func installFilter() (int, error) {
	const ifEqual = unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS},
		{Code: ifEqual, K: unix.SYS_FSYNC, Jt: 3},
		{Code: ifEqual, K: unix.SYS_FDATASYNC, Jt: 2},
		{Code: ifEqual, K: unix.SYS_PWRITE64, Jt: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF},
	}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return 0, err
	}

	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	listener, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER,
		unix.SECCOMP_FILTER_FLAG_NEW_LISTENER, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return 0, errno
	}
	return int(listener), nil
}

// attach receives a filter's descriptor from launch, and serves it until its process has ended.
func (d *disk) attach(sockets *net.UnixListener) error {
	socket, err := sockets.AcceptUnix()
	if err != nil {
		return err
	}
	defer socket.Close()

	control := make([]byte, unix.CmsgSpace(4))
	_, length, _, _, err := socket.ReadMsgUnix(make([]byte, 1), control)
	if err != nil {
		return err
	}
	messages, err := unix.ParseSocketControlMessage(control[:length])
	if err != nil || len(messages) != 1 {
		return fmt.Errorf("the server sent no seccomp filter: %v", err)
	}
	descriptors, err := unix.ParseUnixRights(&messages[0])
	if err != nil {
		return err
	}

	go d.serve(descriptors[0])
	return nil
}

// serve lets each call continue, after the delay if it syncs. The descriptor stays open, because
// delayed responses still use it.
func (d *disk) serve(listener int) {
	for {
		events := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}
		if _, err := unix.Poll(events, -1); err != nil {
			continue
		}
		if events[0].Revents&unix.POLLIN == 0 {
			return
		}

		// Both calls fail if a signal has interrupted the server's call, which it then repeats.
		var call notification
		if ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call)) != 0 {
			continue
		}
		proceed := func() {
			reply := response{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
			ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&reply))
		}

		if delay := time.Duration(d.delay.Load()); delay > 0 && call.syncs() {
			time.AfterFunc(delay, proceed)
		} else {
			proceed()
		}
	}
}

// syncs reports whether a call is a sync, or a write to a file that was opened with O_DSYNC.
func (n *notification) syncs() bool {
	if n.call != unix.SYS_PWRITE64 {
		return true
	}

	// Without the file, the call has no flags, and fails by itself.
	info, _ := os.ReadFile(fmt.Sprintf("/proc/%d/fdinfo/%d", n.thread, n.arguments[0]))
	_, rest, _ := strings.Cut(string(info), "flags:\t")
	octal, _, _ := strings.Cut(rest, "\n")
	flags, _ := strconv.ParseUint(octal, 8, 32)
	return flags&unix.O_DSYNC != 0
}

func ioctl(descriptor int, request uintptr, argument unsafe.Pointer) unix.Errno {
	_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(descriptor), request, uintptr(argument))
	return errno
}
