// The process of one member.

package servers

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
)

const logTailBytes = 2000

// Member is one server: its directory, its ports and, once started, its process.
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

	system  string
	command *exec.Cmd
	pid     int
	exited  chan struct{}
	killed  atomic.Bool
}

// Loopback returns the address of a port on 127.0.0.1.
func Loopback(port int) string { return "127.0.0.1:" + strconv.Itoa(port) }

// IsSetting reports whether an environment variable would configure Tenure or etcd.
func IsSetting(variable string) bool {
	return strings.HasPrefix(variable, "TENURE_") || strings.HasPrefix(variable, "ETCD_")
}

func (m *Member) String() string  { return fmt.Sprintf("%s member %d", m.system, m.ID) }
func (m *Member) Name() string    { return "m" + strconv.Itoa(m.ID) }
func (m *Member) Address() string { return Loopback(m.ClientPort) }

// PeerAddress returns the address at which the other members reach this one.
func (m *Member) PeerAddress() string {
	if m.IsFar {
		return Loopback(m.FarPeerPort)
	}
	return Loopback(m.PeerPort)
}

// Pid returns the process ID, or 0 before the start.
func (m *Member) Pid() int { return m.pid }

// start runs the member's command with a log beside its directory.
func (m *Member) start(command Command, all []*Member, fail func(error)) error {
	if err := os.Mkdir(m.Dir, 0o700); err != nil {
		return err
	}
	words, err := command(m, all)
	if err != nil {
		return err
	}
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
		if !m.killed.Load() {
			fail(fmt.Errorf("%s exited (%v); its log ends with:\n%s", m, m.command.ProcessState, m.logTail()))
		}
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

// logTail returns the end of the member's output.
func (m *Member) logTail() string {
	text, err := os.ReadFile(m.Dir + ".log")
	if err != nil {
		return err.Error()
	}
	return cmp.Or(string(text[max(0, len(text)-logTailBytes):]), "(empty)")
}
