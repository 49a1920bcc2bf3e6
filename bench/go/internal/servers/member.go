// Package servers runs the members of a cluster as child processes on loopback, and measures what
// they use. It needs Linux.
package servers

import (
	"cmp"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	logTailBytes = 2000
	stopTimeout  = 10 * time.Second
)

// Member is one server: its directory, its ports and, after Start, its process.
type Member struct {
	// ID counts from 1.
	ID         int
	Dir        string
	ClientPort int
	PeerPort   int
	// ElectionPort is used only by ZooKeeper.
	ElectionPort int
	// IsFar makes the member advertise the far ports, which the caller must forward to its own.
	IsFar                      bool
	FarClientPort, FarPeerPort int

	command *exec.Cmd
	pid     int
	exited  chan struct{}
	killed  atomic.Bool
}

// Plan returns members with free ports, whose directories are dir/prefix-ID. It creates nothing.
func Plan(dir, prefix string, size int) ([]*Member, error) {
	var members []*Member
	for id := 1; id <= size; id++ {
		m := &Member{ID: id, Dir: filepath.Join(dir, fmt.Sprintf("%s-%d", prefix, id))}
		for _, port := range []*int{&m.ClientPort, &m.PeerPort, &m.ElectionPort, &m.FarClientPort, &m.FarPeerPort} {
			listener, err := net.Listen("tcp", Loopback(0))
			if err != nil {
				return nil, err
			}
			// All listeners stay open until the return, so that the ports differ.
			defer listener.Close()
			*port = listener.Addr().(*net.TCPAddr).Port
		}
		members = append(members, m)
	}
	return members, nil
}

// Loopback returns the address of a port on 127.0.0.1.
func Loopback(port int) string { return "127.0.0.1:" + strconv.Itoa(port) }

// IsSetting reports whether an environment variable would configure Tenure or etcd.
func IsSetting(variable string) bool {
	return strings.HasPrefix(variable, "TENURE_") || strings.HasPrefix(variable, "ETCD_")
}

func (m *Member) Name() string    { return "m" + strconv.Itoa(m.ID) }
func (m *Member) Address() string { return Loopback(m.ClientPort) }

// PeerAddress returns the address at which the other members reach this one.
func (m *Member) PeerAddress() string {
	if m.IsFar {
		return Loopback(m.FarPeerPort)
	}
	return Loopback(m.PeerPort)
}

// Pid returns the process ID, or 0 before Start.
func (m *Member) Pid() int { return m.pid }

// EtcdCommand returns the command line of a server that takes etcd's flags.
func (m *Member) EtcdCommand(program string, all []*Member) []string {
	var peers []string
	for _, peer := range all {
		peers = append(peers, peer.Name()+"=http://"+peer.PeerAddress())
	}

	advertised := m.Address()
	if m.IsFar {
		advertised = Loopback(m.FarClientPort)
	}
	return []string{
		program,
		"--name=" + m.Name(),
		"--data-dir=" + m.Dir,
		"--listen-client-urls=http://" + m.Address(),
		"--advertise-client-urls=http://" + advertised,
		"--listen-peer-urls=http://" + Loopback(m.PeerPort),
		"--initial-advertise-peer-urls=http://" + m.PeerAddress(),
		"--initial-cluster=" + strings.Join(peers, ","),
	}
}

// Start runs a command with a log beside the directory. It calls onExit once the process has ended.
func (m *Member) Start(words []string, onExit func()) error {
	warnIfUnoptimised(words[0])

	log, err := os.Create(m.Dir + ".log")
	if err != nil {
		return err
	}
	defer log.Close()

	m.command = exec.Command(words[0], words[1:]...)
	m.command.Stdout = log
	m.command.Stderr = log
	// A sole member need not wait for former peers. Earlier releases and other servers would refuse the flag.
	m.command.Env = append(slices.DeleteFunc(os.Environ(), IsSetting), "TENURE_INITIAL_PEER_WAIT=0s")
	// In its own group, the server does not see Ctrl-C. The kernel ends it if this program is killed.
	m.command.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	if err := m.command.Start(); err != nil {
		return err
	}

	m.pid = m.command.Process.Pid
	m.exited = make(chan struct{})
	go func() {
		defer close(m.exited)
		_ = m.command.Wait()

		// Redis forks to rewrite its log. Such a child must not outlive the server.
		_ = syscall.Kill(-m.Pid(), syscall.SIGKILL)
		onExit()
	}()
	return nil
}

// Kill sends SIGKILL and waits for the exit. It does nothing if the member never started.
func (m *Member) Kill() {
	if m.exited != nil {
		m.killed.Store(true)
		_ = m.command.Process.Kill()
		<-m.exited
	}
}

// Stop sends SIGTERM to the members and waits for them, so that an instrumented server can write its
// profile. It kills those that still run after stopTimeout.
func Stop(members []*Member) {
	started := slices.DeleteFunc(slices.Clone(members), func(m *Member) bool { return m.exited == nil })
	for _, m := range started {
		m.killed.Store(true)
		_ = m.command.Process.Signal(syscall.SIGTERM)
	}

	deadline := time.Now().Add(stopTimeout)
	for _, m := range started {
		select {
		case <-m.exited:
		case <-time.After(time.Until(deadline)):
			m.Kill()
		}
	}
}

// Killed reports whether Kill or Stop has ended the member.
func (m *Member) Killed() bool { return m.killed.Load() }

// Crashed reports whether the member has ended without Kill or Stop.
func (m *Member) Crashed() bool {
	select {
	case <-m.exited:
		return !m.Killed()
	default:
		return false
	}
}

// ExitState returns how the process ended. It may be called only after the exit.
func (m *Member) ExitState() *os.ProcessState { return m.command.ProcessState }

// LogTail returns the end of the member's output.
func (m *Member) LogTail() string {
	text, err := os.ReadFile(m.Dir + ".log")
	if err != nil {
		return err.Error()
	}
	return cmp.Or(string(text[max(0, len(text)-logTailBytes):]), "(empty)")
}
