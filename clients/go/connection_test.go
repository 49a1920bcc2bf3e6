// Proxies, dead connections, restarts, authentication and TLS.

package tenure_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	tenure "example.org/tenure.git/clients/go"
	etcd "example.org/tenure.git/clients/go/internal/wire/etcd"
	"example.org/tenure.git/clients/go/tenuretest"
)

func TestProxiesCarryManyStreamsAndLargeMessages(t *testing.T) {
	for proxy := range proxies {
		t.Run(proxy, func(t *testing.T) {
			ctx, server := t.Context(), start(t)
			db := connect(t, server.behind(proxy))
			held := acquire(t, db.Lock("job"))
			waiter := background(func() error { return db.Lock("job").Do(ctx, nothing) })
			var watches []<-chan tenure.Change
			for range 140 {
				changes, _ := collect(db.KV().Watch(ctx, "small", 0))
				watches = append(watches, changes)
			}

			server.kill()
			server.run("http")
			awaitWaiters(t, db.Lock("job"), 1)
			must(t, held.Release())
			must(t, next(t, waiter))
			revision := put(t, db, "small", "")
			for _, changes := range watches {
				equal(t, next(t, changes).Revision, revision)
			}

			for key := range 6 {
				put(t, db, fmt.Sprint("large/", key), strings.Repeat("x", 900_000))
			}
			pairs, err := db.KV().List(ctx, "large/")
			must(t, err)
			equal(t, len(pairs), 6)
			changes, _ := collect(db.KV().WatchAll(ctx, "large/", revision))
			for _, pair := range pairs {
				equal(t, next(t, changes).Key, pair.Key)
			}

			if _, err = db.KV().Put(ctx, "huge", strings.Repeat("x", 1_200_000)); proxy == "nginx" {
				mentions(t, err, "client_max_body_size")
			} else {
				must(t, err)
			}
		})
	}
}

// deadConnection discards what it receives once its flag is set.
type deadConnection struct {
	net.Conn
	dead *atomic.Bool
}

func (c deadConnection) Read(buffer []byte) (int, error) {
	for {
		if count, err := c.Conn.Read(buffer); err != nil || !c.dead.Load() {
			return count, err
		}
	}
}

// freezable returns an option, and the function that silences the connections made so far.
func freezable() (tenure.Option, func()) {
	var dead atomic.Pointer[atomic.Bool]
	dead.Store(new(atomic.Bool))
	dialer := grpc.WithContextDialer(func(_ context.Context, address string) (net.Conn, error) {
		connection, err := net.Dial("tcp", address)
		return deadConnection{connection, dead.Load()}, err
	})
	return tenure.Dialing(dialer), func() { dead.Swap(new(atomic.Bool)).Store(true) }
}

func TestSilentConnectionIsReplaced(t *testing.T) {
	for _, noticedBy := range []string{"renewal", "stream", "impatient caller"} {
		t.Run(noticedBy, func(t *testing.T) {
			endpoint, interval := tenuretest.New(t).Endpoint(), time.Hour
			if noticedBy == "stream" {
				interval = 100 * time.Millisecond
			}
			dialer, freeze := freezable()
			db := connect(t, endpoint, dialer, tenure.IdleInterval(interval), tenure.TTL(3*time.Second))
			if noticedBy == "renewal" {
				held := acquire(t, db.Lock("job"))
				defer func() { must(t, held.Check()) }()
			}
			events, _ := collect(db.Election("e").Observe(t.Context()))
			equal(t, next(t, events).Kind, tenure.Vacant)

			freeze()
			lead(t.Context(), connect(t, endpoint).Election("e"), "a")
			if noticedBy == "impatient caller" {
				eventually(t, "a call succeeds", func() bool {
					ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
					defer cancel()
					_, err := db.KV().Get(ctx, "k")
					return err == nil
				})
			}
			equal(t, next(t, events).Leader.ID, "a")
		})
	}
}

func TestLeaseIsRenewed(t *testing.T) {
	ctx, db := open(t)
	lease, err := db.Lease(ctx, 3*time.Second)
	must(t, err)

	left := lease.Remaining()
	eventually(t, "the remaining time grows", func() bool {
		before := left
		left = lease.Remaining()
		return left > before
	})
}

func TestIdleWatchSurvivesCompaction(t *testing.T) {
	server := start(t)
	var progress atomic.Int64
	db := connect(t, server.endpoint, tenure.IdleInterval(200*time.Millisecond), filterStreams(func(message any) bool {
		if response := message.(*etcd.WatchResponse); !response.GetCreated() {
			progress.Store(response.GetHeader().GetRevision())
		}
		return true
	}))
	watch := db.KV().Watch(t.Context(), "quiet", 0)
	put(t, db, "busy", "1")
	revision := put(t, db, "busy", "2")
	eventually(t, "the watch has progressed", func() bool { return progress.Load() >= revision })

	server.cli("compact", fmt.Sprint(revision))
	server.kill()
	server.run("http")

	changes, _ := collect(watch)
	revision = put(t, db, "quiet", "")
	equal(t, next(t, changes).Revision, revision)
}

func TestObserverRepeatsNothingAndMissesNoValueAfterAReconnect(t *testing.T) {
	server := start(t)
	dialer, freeze := freezable()
	election := connect(t, server.endpoint).Election("e")
	ctx, resign := context.WithCancel(t.Context())
	terms, _ := lead(ctx, election, "a")
	term := next(t, terms)
	events, _ := collect(connect(t, server.endpoint, dialer, tenure.IdleInterval(100*time.Millisecond)).Election("e").Observe(t.Context()))
	equal(t, next(t, events).Kind, tenure.Started)

	for _, value := range []string{"1", "2"} {
		freeze()
		must(t, term.Proclaim(ctx, value))
		equal(t, next(t, events), tenure.Event{Kind: tenure.Proclaimed, Leader: tenure.Leader{Epoch: 1, Value: value}})
	}
	freeze()
	resign()
	equal(t, next(t, events).Kind, tenure.Ended)
	equal(t, next(t, events).Kind, tenure.Vacant)

	freeze()
	lead(t.Context(), election, "b")
	equal(t, next(t, events).Leader.ID, "b")
}

func TestLimitedUserReauthenticatesAfterTokenExpiry(t *testing.T) {
	server := start(t, "--auth-token-ttl=1", "--bcrypt-cost=4")
	server.cli("user", "add", "root:example", "--role", "root")
	server.cli("user", "add", "app:example", "--role", "app:readwrite:/app/")
	server.cli("grant", "app", "lock", "jobs/")
	server.cli("auth", "enable")
	user := tenure.User("app", "example")
	changes, _ := collect(connect(t, server.endpoint, user).KV().WatchAll(t.Context(), "/app/", 0))
	holder := connect(t, server.endpoint, user)
	held := acquire(t, holder.LockAll([]string{"jobs/a", "jobs/b"}))
	mentions(t, holder.Lock("other").Do(t.Context(), nothing), "permission")

	var logins atomic.Int32
	writer := connect(t, server.endpoint, user, intercept("/Authenticate", func(call exchange) error {
		logins.Add(1)
		return call.pass()
	}))
	var idle time.Duration
	eventually(t, "a later token has expired", func() bool {
		// Each use extends a token.
		time.Sleep(idle)
		idle += 2 * time.Second
		_, err := writer.KV().Get(t.Context(), "/app/k")
		must(t, err)
		return logins.Load() > 1
	})
	server.kill()
	server.run("http")

	revision := put(t, writer, "/app/k", "")
	equal(t, next(t, changes).Revision, revision)
	must(t, held.Release())
	acquire(t, writer.Lock("jobs/b", tenure.Wait(0)))
}

func TestHolderWithPasswordAndCertificateOutlastsEnablingAuthentication(t *testing.T) {
	server := newServer(t)
	files := filepath.Join(server.directory, "tenure-secure")
	server.cli("secure", "--hosts", "m=127.0.0.1", "--users", "machine")
	server.run("https", "--bcrypt-cost=4", "--client-cert-auth", "--trusted-ca-file="+files+"/ca.crt",
		"--cert-file="+files+"/m/server.crt", "--key-file="+files+"/m/server.key")
	t.Setenv("TENURE_CACERT", files+"/ca.crt")
	t.Setenv("TENURE_CERT", files+"/machine.crt")
	t.Setenv("TENURE_KEY", files+"/machine.key")
	administer := func(line string) {
		access := []string{"--cacert=" + files + "/ca.crt", "--cert=" + files + "/root.crt", "--key=" + files + "/root.key"}
		server.cli(append(access, strings.Fields(line)...)...)
	}
	administer("user add root:example --role root")
	administer("user add app:example")
	administer("grant app lock job")
	db := connect(t, server.endpoint, tenure.User("app", "example"))
	held := acquire(t, db.Lock("job"))

	administer("auth enable")

	equal(t, len(inspect(t, db.Lock("job")).Holders), 1)
	must(t, held.Release())
	acquire(t, db.Lock("job", tenure.Wait(0)))
}

func TestCAImpliesTLSAndCertificatesAreReloaded(t *testing.T) {
	server := newServer(t)
	files := filepath.Join(server.directory, "tenure-secure")
	issue := func() {
		must(t, os.RemoveAll(files))
		server.cli("secure", "--hosts", "m=127.0.0.1")
		server.run("https", "--client-cert-auth", "--trusted-ca-file="+files+"/ca.crt",
			"--cert-file="+files+"/m/server.crt", "--key-file="+files+"/m/server.key")
	}
	issue()
	t.Setenv("TENURE_CACERT", files+"/ca.crt")
	t.Setenv("TENURE_CERT", files+"/root.crt")
	t.Setenv("TENURE_KEY", files+"/root.key")
	db := connect(t, server.endpoint)
	put(t, db, "k", "1")

	server.kill()
	issue()
	put(t, db, "k", "2")
}

func TestCAFileMayBeJoinedWithoutANewline(t *testing.T) {
	server := newServer(t)
	var joined, files string
	for _, name := range []string{"old", "new"} {
		files = filepath.Join(server.directory, name)
		server.cli("secure", "--hosts", "m=127.0.0.1", "--out", files)
		ca, err := os.ReadFile(files + "/ca.crt")
		must(t, err)
		joined += strings.TrimSpace(string(ca))
	}
	must(t, os.WriteFile(files+"/joined.crt", []byte(joined), 0o600))
	server.run("https", "--cert-file="+files+"/m/server.crt", "--key-file="+files+"/m/server.key")

	put(t, connect(t, server.endpoint, tenure.TLSFiles(files+"/joined.crt", "", "")), "k", "1")
}

func TestLockSurvivesTheRenewalOfItsCertificate(t *testing.T) {
	server := newServer(t)
	old := filepath.Join(server.directory, "old")
	renewed := filepath.Join(server.directory, "renewed")
	for _, files := range []string{old, renewed} {
		server.cli("secure", "--hosts", "m=127.0.0.1", "--out", files)
	}
	start := func(ca string) {
		server.run("https", "--trusted-ca-file="+ca+"/ca.crt",
			"--cert-file="+old+"/m/server.crt", "--key-file="+old+"/m/server.key")
	}
	start(old)
	db := connect(t, server.endpoint, tenure.TLSFiles(old+"/ca.crt", old+"/root.crt", old+"/root.key"))
	held := acquire(t, db.Lock("stock"))

	// After the first step, the key does not match the certificate.
	for _, step := range []struct{ file, ca string }{{"/root.crt", old}, {"/root.key", renewed}} {
		must(t, os.Rename(renewed+step.file, old+step.file))
		server.kill()
		start(step.ca)

		_, err := db.KV().Get(t.Context(), "k")
		must(t, err)
		_, err = held.KV().Put(t.Context(), "k", step.file)
		must(t, err)
	}
	must(t, held.Release())
}

func TestSocketPathMayContainSpaces(t *testing.T) {
	connect(t, "unix:"+filepath.Join(t.TempDir(), "Application Support", "socket"))
}

func TestObserverStaysSuspendedDuringAnOutage(t *testing.T) {
	endpoint := tenuretest.New(t).Endpoint()
	terms, _ := lead(t.Context(), connect(t, endpoint).Election("e"), "a")
	next(t, terms)

	// The idle stream is reopened, and the lookups that precede this fail.
	var db *tenure.Client
	states := make(chan tenure.State, 1000)
	db = connect(t, endpoint, tenure.Timeout(time.Millisecond), tenure.IdleInterval(100*time.Millisecond),
		intercept("/History", func(exchange) error {
			states <- db.State()
			return errCut
		}))
	collect(db.Election("e").Observe(t.Context()))

	for range 4 {
		equal(t, next(t, states), tenure.StateSuspended)
	}
}

func TestPasswordInAnEndpointIsRefusedAndNotRepeated(t *testing.T) {
	_, err := tenure.Open("http://root:secret@db:2379")
	mentions(t, err, "db:2379")
	equal(t, strings.Contains(err.Error(), "secret"), false)
}
