// Servers and proxies that a test starts for itself.

package tenure_test

import (
	"bufio"
	"cmp"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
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

// server is a cluster of one real member, which clients/conformance/cluster.py runs.
type server struct {
	t                   testing.TB
	endpoint, directory string
	commands            *json.Encoder
	responses           *bufio.Scanner
}

func newServer(t testing.TB) *server {
	s := &server{t: t, directory: t.TempDir()}
	launcher := exec.Command("../conformance/cluster.py", "member", program(t, "tenured"), s.directory)
	launcher.Stderr = os.Stderr
	input, err := launcher.StdinPipe()
	must(t, err)
	output, err := launcher.StdoutPipe()
	must(t, err)
	must(t, launcher.Start())

	// Registered first, so that the clients are closed before.
	t.Cleanup(func() {
		_ = input.Close()
		must(t, launcher.Wait())
		if log, err := os.ReadFile(filepath.Join(s.directory, "m0.log")); err == nil && t.Failed() {
			t.Logf("%s", log)
		}
	})
	s.commands, s.responses = json.NewEncoder(input), bufio.NewScanner(output)
	s.endpoint = s.freeAddress()
	return s
}

func (s *server) ask(command ...string) string {
	s.t.Helper()
	must(s.t, s.commands.Encode(command))
	if !s.responses.Scan() {
		s.t.Fatalf("cluster.py ended at %v", command)
	}
	return s.responses.Text()
}

func (s *server) freeAddress() string { return "127.0.0.1:" + s.ask("port") }

func (s *server) data() string { return filepath.Join(s.directory, "m0") }

func (s *server) kill() { s.ask("kill") }

func start(t testing.TB, flags ...string) *server {
	s := newServer(t)
	s.run("http", flags...)
	_, err := connect(t, s.endpoint).KV().Get(t.Context(), "ready")
	must(t, err)
	return s
}

func (s *server) run(scheme string, flags ...string) {
	s.ask(append([]string{"start", scheme + "://" + s.endpoint}, flags...)...)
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
	address, path := s.freeAddress(), filepath.Join(s.directory, proxy)
	must(s.t, os.WriteFile(path, fmt.Appendf(nil, proxies[proxy]+"\n", s.directory, address, s.endpoint), 0o600))

	arguments := map[string][]string{"nginx": {"-e", "stderr", "-c", path}, "haproxy": {"-f", path}}
	command := exec.Command(program(s.t, proxy), arguments[proxy]...)
	command.Env, command.Stderr = []string{}, s.t.Output()
	must(s.t, command.Start())
	s.t.Cleanup(func() {
		_ = command.Process.Kill()
		_ = command.Wait()
	})

	eventually(s.t, proxy+" listens", func() bool {
		connection, err := net.Dial("tcp", address)
		return err == nil && connection.Close() == nil
	})
	return address
}
