// Package weighted is a gRPC load balancing policy that divides calls among the connected endpoints
// by the weights that the resolver gives them. gRPC's own weighted_round_robin takes its weights
// from the servers' load reports instead.
package weighted

import (
	"math/bits"
	"math/rand/v2"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc/balancer"
	"google.golang.org/grpc/balancer/endpointsharding"
	"google.golang.org/grpc/balancer/roundrobin"
	"google.golang.org/grpc/connectivity"
)

// Name is the policy's name in a service config.
const Name = "tenure_weighted"

// Key is the attribute of an endpoint that has its weight, as a uint64.
type Key struct{}

// goldenStep is 2^64 divided by the golden ratio. Its multiples spread evenly over all uint64
// values, so that even a few calls in a row follow the weights.
const goldenStep = 0x9e3779b97f4a7c15

func init() { balancer.Register(builder{}) }

type builder struct{}

func (builder) Name() string { return Name }

// Build lets round_robin manage the connections, and replaces only its picker.
func (builder) Build(parent balancer.ClientConn, options balancer.BuildOptions) balancer.Balancer {
	return balancer.Get(roundrobin.Name).Build(connection{parent}, options)
}

type connection struct{ balancer.ClientConn }

func (c connection) UpdateState(state balancer.State) {
	ready := &picker{}
	var sum uint64
	for _, child := range endpointsharding.ChildStatesFromPicker(state.Picker) {
		if child.State.ConnectivityState == connectivity.Ready {
			weight, _ := child.Endpoint.Attributes.Value(Key{}).(uint64)
			sum += max(weight, 1)
			ready.children = append(ready.children, child.State.Picker)
			ready.sums = append(ready.sums, sum)
		}
	}

	if sum > 0 {
		ready.position.Store(rand.Uint64())
		state.Picker = ready
	}
	c.ClientConn.UpdateState(state)
}

type picker struct {
	children []balancer.Picker
	// sums has the running total of the children's weights.
	sums     []uint64
	position atomic.Uint64
}

func (p *picker) Pick(info balancer.PickInfo) (balancer.PickResult, error) {
	point, _ := bits.Mul64(p.position.Add(goldenStep), p.sums[len(p.sums)-1])
	index, _ := slices.BinarySearch(p.sums, point+1)
	return p.children[index].Pick(info)
}
