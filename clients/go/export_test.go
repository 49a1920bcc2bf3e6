package tenure

import (
	"net"
	"net/http"
	"net/url"
	"time"
)

// AbandonedMax is the number of abandoned acquisitions at which new ones wait.
const AbandonedMax = abandonedMax

// IdleInterval lets tests detect silent streams sooner.
func IdleInterval(interval time.Duration) Option {
	return func(s *settings) { s.idleInterval = interval }
}

// Resolving replaces the system's resolver, and ignores proxies in the environment.
func Resolving(resolver *net.Resolver) Option {
	return func(s *settings) { s.network = network{resolver, http.ProxyURL(nil)} }
}

// ResolvesItself reports whether a client with this proxy, which may be nil, looks up an endpoint.
func ResolvesItself(endpoint string, proxy *url.URL) bool {
	_, target, _ := parseEndpoint(endpoint)
	host, _ := network{proxy: http.ProxyURL(proxy)}.nameIn(target)
	return host != ""
}
