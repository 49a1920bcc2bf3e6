// Servers and proxies that a test starts for itself.

package tenure_test

import (
	"bytes"
	"cmp"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
)

// program returns the path of a program, or skips the test.
func program(t testing.TB, name string) string {
	t.Helper()
	directories := append([]string{cmp.Or(os.Getenv("TENURE_BIN"), "../../target/debug")}, filepath.SplitList(os.Getenv("PATH"))...)
	for _, directory := range append(directories, "/usr/sbin") {
		if path, err := exec.LookPath(filepath.Join(directory, name)); err == nil {
			path, err = filepath.Abs(path)
			must(t, err)
			return path
		}
	}
	skip(t, "needs "+name+" in TENURE_BIN, target/debug or the PATH")
	return ""
}

var portsTried atomic.Int32

// freeAddress avoids ephemeral ports, which an outgoing connection can take while a server restarts.
func freeAddress(t testing.TB) (address string) {
	eventually(t, "a port is free", func() bool {
		address = fmt.Sprint("127.0.0.1:", 14400+(os.Getpid()*50+int(portsTried.Add(1)))%600)
		listener, err := net.Listen("tcp", address)
		return err == nil && listener.Close() == nil
	})
	return address
}

// spawn starts a program, waits until it listens, and returns the function that kills it.
func (s *server) spawn(address, name string, arguments ...string) func() {
	t := s.t
	t.Helper()
	var output bytes.Buffer
	command := exec.Command(program(t, name), arguments...)
	command.Env, command.Stderr = []string{}, &output
	must(t, command.Start())
	kill := sync.OnceFunc(func() {
		_ = command.Process.Kill()
		_ = command.Wait()
		if t.Failed() {
			t.Log(output.String())
		}
	})
	s.processes = append(s.processes, kill)

	eventually(t, name+" listens", func() bool {
		connection, err := net.Dial("tcp", address)
		return err == nil && connection.Close() == nil
	})
	return kill
}

// server is a cluster of one real member.
type server struct {
	t                         testing.TB
	endpoint, peer, directory string
	kill                      func()
	processes                 []func()
}

func newServer(t testing.TB) *server {
	s := &server{t: t, endpoint: freeAddress(t), peer: "http://" + freeAddress(t), directory: t.TempDir()}
	// Registered first, so that the clients are closed before.
	t.Cleanup(func() {
		for _, kill := range s.processes {
			kill()
		}
	})
	return s
}

func start(t testing.TB, flags ...string) *server {
	s := newServer(t)
	s.run("http", flags...)
	_, err := connect(t, s.endpoint).KV().Get(t.Context(), "ready")
	must(t, err)
	return s
}

func (s *server) identity() []string {
	return []string{
		"--name=m", "--data-dir=" + filepath.Join(s.directory, "data"),
		"--initial-advertise-peer-urls=" + s.peer, "--initial-cluster=m=" + s.peer,
	}
}

func (s *server) run(scheme string, flags ...string) {
	url := scheme + "://" + s.endpoint
	urls := []string{"--listen-client-urls=" + url, "--advertise-client-urls=" + url, "--listen-peer-urls=" + s.peer}
	s.kill = s.spawn(s.endpoint, "tenured", slices.Concat(s.identity(), urls, flags)...)
}

func (s *server) cli(arguments ...string) {
	s.t.Helper()
	command := exec.Command(program(s.t, "tenure"), arguments...)
	command.Dir, command.Env = s.directory, []string{"TENURE_ENDPOINTS=" + s.endpoint}
	if output, err := command.CombinedOutput(); err != nil {
		s.t.Fatalf("%v: %s", err, output)
	}
}

func (s *server) post(path, format string, arguments ...any) {
	s.t.Helper()
	response, err := http.Post("http://"+s.endpoint+path, "application/json", strings.NewReader(fmt.Sprintf(format, arguments...)))
	must(s.t, err)
	defer response.Body.Close()
	equal(s.t, response.StatusCode, http.StatusOK)
}

// proxies has the minimal configuration of each proxy, with placeholders for a directory, its own
// address and the server's.
var proxies = map[string]string{
	"nginx": `daemon off; master_process off; pid %[1]s/pid; events {}
		http {
			access_log off; client_body_temp_path %[1]s; proxy_temp_path %[1]s;
			fastcgi_temp_path %[1]s; uwsgi_temp_path %[1]s; scgi_temp_path %[1]s;
			server { listen %[2]s http2; location / { grpc_pass grpc://%[3]s; } }
		}`,
	"haproxy": `global
			maxconn 400
		listen tenure
			mode http
			timeout connect 5s
			timeout client 50s
			timeout server 50s
			bind %[2]s proto h2
			server m %[3]s proto h2`,
}

// behind starts a proxy in front of the server, and returns its address.
func (s *server) behind(proxy string) string {
	address, path := freeAddress(s.t), filepath.Join(s.directory, proxy)
	must(s.t, os.WriteFile(path, fmt.Appendf(nil, proxies[proxy]+"\n", s.directory, address, s.endpoint), 0o600))

	arguments := map[string][]string{"nginx": {"-e", "stderr", "-c", path}, "haproxy": {"-f", path}}
	s.spawn(address, proxy, arguments[proxy]...)
	return address
}
