package tenure

import (
	"context"
	"encoding/json"
	"errors"
	"maps"
	"net"
	"reflect"
	"strconv"
	"strings"

	"google.golang.org/grpc/attributes"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/serviceconfig"

	"example.org/tenure.git/clients/go/internal/weighted"
)

// Resolver lets gRPC find services: grpc.NewClient("tenure:///web", grpc.WithResolvers(db.Resolver())).
// Calls are balanced by weight, unless the connection's default service config names another policy.
func (c *Client) Resolver() resolver.Builder { return builder{c} }

type builder struct{ client *Client }

func (b builder) Scheme() string { return "tenure" }

func (b builder) Build(target resolver.Target, connection resolver.ClientConn, options resolver.BuildOptions) (resolver.Resolver, error) {
	service := strings.TrimPrefix(target.URL.Path, "/")
	if service == "" {
		return nil, errors.New("the target names no service; write tenure:///SERVICE")
	}

	var config *serviceconfig.ParseResult
	if !options.DisableServiceConfig {
		config = connection.ParseServiceConfig(withBalancing(defaultServiceConfig(connection)))
	}

	ctx, stop := context.WithCancel(b.client.life)
	go func() {
		changed := make(chan struct{}, 1)
		notify := func() { offer(changed, struct{}{}) }
		found := b.client.watchService(service, notify)
		defer func() { found.stop() }()
		for err := found.await(ctx); err != nil; err = found.await(ctx) {
			found.stop()
			// gRPC builds no other resolver after an error, and a permission may be granted later.
			connection.ReportError(err)
			if !sleep(ctx, b.client.idleInterval) {
				return
			}
			found = b.client.watchService(service, notify)
		}
		known := endpointCache{}
		for {
			select {
			case <-ctx.Done():
				return
			case <-changed:
			}
			// gRPC tells of an empty state by itself.
			_ = connection.UpdateState(resolver.State{Endpoints: known.weighted(found.instances()), ServiceConfig: config})
		}
	}()
	return closing(stop), nil
}

type hostPort struct {
	host string
	port int
}

// endpointCache keeps the endpoints of the last update, so that a change allocates only its own.
type endpointCache map[hostPort]*cachedEndpoint

type cachedEndpoint struct {
	endpoint resolver.Endpoint
	// weight is that of the endpoint's attribute. sum is that of the update in progress, or else 0.
	weight, sum uint64
}

// weighted returns one endpoint for each address that receives traffic.
func (c endpointCache) weighted(instances []*Instance) []resolver.Endpoint {
	used := make([]*cachedEndpoint, 0, len(instances))
	for instance, weight := range trafficShares(instances) {
		key := hostPort{strings.Trim(instance.Host, "[]"), instance.Port}
		cached := c[key]
		if cached == nil {
			address := resolver.Address{Addr: net.JoinHostPort(key.host, strconv.Itoa(key.port))}
			cached = &cachedEndpoint{endpoint: resolver.Endpoint{Addresses: []resolver.Address{address}}}
			c[key] = cached
		}

		if cached.sum == 0 {
			used = append(used, cached)
		}
		cached.sum += weight
	}
	if len(used) < len(c) {
		maps.DeleteFunc(c, func(_ hostPort, cached *cachedEndpoint) bool { return cached.sum == 0 })
	}

	endpoints := make([]resolver.Endpoint, len(used))
	for index, cached := range used {
		if cached.sum != cached.weight {
			cached.endpoint.Attributes = attributes.New(weighted.Key{}, cached.sum)
		}
		cached.weight, cached.sum = cached.sum, 0
		endpoints[index] = cached.endpoint
	}
	return endpoints
}

// defaultServiceConfig returns the argument of grpc.WithDefaultServiceConfig, or an empty config.
// A resolver's config replaces it, including its retry policies and timeouts, and gRPC has no
// function to read it. TestGRPCKeepsDefaultServiceConfig fails if gRPC renames these fields.
func defaultServiceConfig(connection resolver.ClientConn) string {
	value := reflect.Indirect(reflect.ValueOf(connection))
	for _, field := range []string{"cc", "dopts", "defaultServiceConfigRawJSON"} {
		if value.Kind() == reflect.Struct {
			value = reflect.Indirect(value.FieldByName(field))
		}
	}

	if value.Kind() != reflect.String {
		return "{}"
	}
	return value.String()
}

// withBalancing adds the weighted policy to a service config that names no policy.
func withBalancing(config string) string {
	var fields map[string]json.RawMessage
	if json.Unmarshal([]byte(config), &fields) != nil || fields == nil {
		return config
	}
	for name := range fields {
		if strings.HasPrefix(strings.ToLower(name), "loadbalancing") {
			return config
		}
	}

	fields["loadBalancingConfig"] = json.RawMessage(`[{"` + weighted.Name + `":{}}]`)
	extended, err := json.Marshal(fields)
	if err != nil {
		return config
	}
	return string(extended)
}

// closing is a resolver that sends updates by itself.
type closing context.CancelFunc

func (c closing) ResolveNow(resolver.ResolveNowOptions) {}

func (c closing) Close() { c() }
