// The requests of one Patroni node.

package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"
)

// Values of the size and shape that Patroni writes. The number is the position in the WAL.
const (
	configValue = `{"ttl":30,"loop_wait":10,"retry_timeout":10,"postgresql":{"use_pg_rewind":true}}`
	statusValue = `{"optime":%[1]d,"slots":{"n2":%[1]d,"n3":%[1]d},"retain_slots":["n1","n2","n3"]}`
	memberValue = `{"conn_url":"postgres://%[1]s.example:5432/postgres","api_url":"http://%[1]s.example:8008/patroni",` +
		`"state":"running","role":"%[2]s","version":"4.1.5","xlog_location":%[3]d,"timeline":1}`
)

type node struct {
	scenario *patroni
	prefix   string
	name     string
	leads    bool
	link     *gateway
	cache    cache

	lease string
	// moved is set from a change of the endpoint until the next loop.
	moved atomic.Bool
}

func (n *node) memberKey() string { return n.prefix + "members/" + n.name }

// start makes the requests of Patroni's start, and leaves the node running.
func (n *node) start(ctx context.Context) error {
	context.AfterFunc(ctx, n.link.close)
	n.link.moved = func() {
		n.moved.Store(true)
		n.cache.interrupt()
	}

	for _, path := range []string{"/version", "/v3/cluster/member/list"} {
		if err := n.link.call(ctx, path, object{}, nil); err != nil {
			return err
		}
	}

	granted := time.Now()
	lease, err := n.link.grant(ctx, patroniTTL)
	if err != nil {
		return err
	}
	n.lease = lease

	revision, err := n.cache.load(ctx, n.link, n.prefix)
	if err != nil {
		return err
	}
	go n.cache.follow(ctx, n.link, n.prefix, revision)

	if err := n.putMember(ctx); err != nil {
		return err
	}
	if n.leads {
		if err := n.bootstrap(ctx); err != nil {
			return err
		}
	}
	go n.loop(ctx, granted)
	return nil
}

// bootstrap creates the keys of a new cluster. The verification checks who has the leader key, as a
// repeated transaction can fail on its own first attempt.
func (n *node) bootstrap(ctx context.Context) error {
	for _, put := range []object{
		putRequest(n.prefix+"initialize", "7000000000000000000", ""),
		putRequest(n.prefix+"config", configValue, ""),
		putRequest(n.prefix+"leader", n.name, n.lease),
	} {
		absent := object{"target": "CREATE", "create_revision": "0", "key": put["key"]}
		txn := object{"compare": []object{absent}, "success": []object{{"request_put": put}}}
		if err := n.link.call(ctx, "/v3/kv/txn", txn, nil); err != nil {
			return err
		}
	}
	return nil
}

// loop runs Patroni's main loop until the lease is lost. The nodes' loops are spread over the interval.
func (n *node) loop(ctx context.Context, granted time.Time) {
	p := n.scenario
	next := granted.Add(rand.N(p.interval))
	for sleep(ctx, time.Until(next)) == nil {
		next = time.Now().Add(p.interval)

		alive, err := n.link.keepAlive(ctx, n.lease)
		if err != nil {
			if n.leads {
				p.demotions.Add(1)
			}
			continue
		}
		if !alive {
			p.expired.Add(1)
			return
		}

		// The next loop repeats what has failed.
		_ = n.afterRenewal(ctx)
	}
}

// afterRenewal makes the other requests of one loop.
func (n *node) afterRenewal(ctx context.Context) error {
	if n.moved.Swap(false) {
		if err := n.link.call(ctx, "/v3/cluster/member/list", object{}, nil); err != nil {
			return err
		}
	}
	if n.scenario.quiet.Load() {
		return nil
	}

	if n.leads {
		if err := n.put(ctx, n.prefix+"status", fmt.Sprintf(statusValue, time.Now().UnixMilli()), ""); err != nil {
			return err
		}
	}
	return n.putMember(ctx)
}

func (n *node) putMember(ctx context.Context) error {
	role := "replica"
	if n.leads {
		role = "primary"
	}
	return n.put(ctx, n.memberKey(), fmt.Sprintf(memberValue, n.name, role, time.Now().UnixMilli()), n.lease)
}

func (n *node) put(ctx context.Context, key, value, lease string) error {
	return n.link.call(ctx, "/v3/kv/put", putRequest(key, value, lease), nil)
}

func putRequest(key, value, lease string) object {
	request := object{"key": []byte(key), "value": []byte(value)}
	if lease != "" {
		request["lease"] = lease
	}
	return request
}
