package tenure

import "time"

// AbandonedMax is the number of abandoned acquisitions at which new ones wait.
const AbandonedMax = abandonedMax

// IdleInterval lets tests detect silent streams sooner.
func IdleInterval(interval time.Duration) Option {
	return func(s *settings) { s.idleInterval = interval }
}
