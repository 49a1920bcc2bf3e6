package tenure

import "time"

// IdleInterval lets tests detect silent streams sooner.
func IdleInterval(interval time.Duration) Option {
	return func(s *settings) { s.idleInterval = interval }
}
