package tenure

import (
	"fmt"
	"maps"
	"slices"
	"testing"

	"example.org/tenure.git/clients/go/internal/weighted"
	wire "example.org/tenure.git/clients/go/internal/wire/tenure"
)

func wireInstance(id string, port, weight uint32) *wire.Instance {
	endpoints := []*wire.Endpoint{{Host: "10.0.0.1", Port: port}}
	return &wire.Instance{Registration: &wire.Registration{Id: id, Endpoints: endpoints}, Weight: weight}
}

func TestDeltasKeepInstancesSortedAndEndpointsCurrent(t *testing.T) {
	type delta = wire.WatchInstancesResponse_Delta
	type weights = map[string]uint64
	removals := func(id string) []*wire.WatchInstancesResponse_Removal {
		return []*wire.WatchInstancesResponse_Removal{{Id: id}}
	}

	var sorted []*Instance
	known := endpointCache{}
	for step, test := range []struct {
		delta   *delta
		ids     string
		weights weights
	}{
		{&delta{Upserts: []*wire.Instance{wireInstance("c", 1, 5), wireInstance("a", 2, 7)}}, "ac", weights{"10.0.0.1:1": 5, "10.0.0.1:2": 7}},
		{&delta{Upserts: []*wire.Instance{wireInstance("b", 1, 3)}}, "abc", weights{"10.0.0.1:1": 8, "10.0.0.1:2": 7}},
		{&delta{Upserts: []*wire.Instance{wireInstance("a", 2, 0)}, Removals: removals("c")}, "ab", weights{"10.0.0.1:1": 3}},
		{&delta{Removals: removals("unknown")}, "ab", weights{"10.0.0.1:1": 3}},
		{&delta{Removals: removals("b")}, "a", weights{"10.0.0.1:2": 1}},
	} {
		earlier, copied := sorted, slices.Clone(sorted)
		sorted = applyDelta(sorted, test.delta)
		if !slices.Equal(earlier, copied) {
			t.Errorf("step %d changed a list that a caller may still read", step)
		}

		ids, found := "", weights{}
		for _, instance := range sorted {
			ids += instance.ID
		}
		for _, endpoint := range known.weighted(sorted) {
			found[endpoint.Addresses[0].Addr] += endpoint.Attributes.Value(weighted.Key{}).(uint64)
		}
		if ids != test.ids || !maps.Equal(found, test.weights) || len(known) != len(found) {
			t.Errorf("step %d: instances %q, weights %v, %d cached", step, ids, found, len(known))
		}
	}
}

func TestPicksShareTheirSumsUntilTheInstancesChange(t *testing.T) {
	found := &Resolver{view: &view{life: t.Context()}}
	if _, ok := found.Pick(); ok {
		t.Error("picked an instance of an empty service")
	}

	for port := range uint32(3) {
		found.update(upsert(nil, []*wire.Instance{wireInstance("a", 9, 0), wireInstance("b", port, 1)}))
		first := found.currentShares()
		if picked, ok := found.Pick(); !ok || picked.Port != int(port) {
			t.Errorf("picked %v, want port %d", picked, port)
		}
		if found.currentShares() != first {
			t.Error("a pick visited all instances again")
		}
	}
}

// BenchmarkResolverChange measures the library's work for one change among 1,000 instances.
func BenchmarkResolverChange(b *testing.B) {
	var sorted []*Instance
	for port := range uint32(1_000) {
		sorted = upsert(sorted, []*wire.Instance{wireInstance(fmt.Sprint(port), port, 100)})
	}

	known := endpointCache{}
	for weight := uint32(1); b.Loop(); weight++ {
		sorted = applyDelta(sorted, &wire.WatchInstancesResponse_Delta{Upserts: []*wire.Instance{wireInstance("500", 500, weight)}})
		known.weighted(sorted)
	}
}
