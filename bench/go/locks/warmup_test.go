package main

import (
	"strings"
	"testing"
	"time"
)

func TestWarmUpEndsWhenThreeRoundsAgreeOrAtItsLimit(t *testing.T) {
	const limit = 4*settlingRound + time.Second
	for name, test := range map[string]struct {
		rounds [][]float64
		want   time.Duration
		warns  bool
	}{
		"steady":             {[][]float64{{100}, {109}, {105}}, 3 * settlingRound, false},
		"cold at first":      {[][]float64{{50}, {100}, {109}, {105}}, 4 * settlingRound, false},
		"rising slowly":      {[][]float64{{100}, {106}, {112}, {119}, {126}}, limit, true},
		"one of two is cold": {[][]float64{{9, 50}, {9, 100}, {9, 100}, {9, 100}}, 4 * settlingRound, false},
	} {
		var loaded time.Duration
		var progress strings.Builder
		err := settle(func(length time.Duration) ([]float64, error) {
			rates := test.rounds[loaded/settlingRound]
			loaded += length
			return rates, nil
		}, limit, &progress)

		if err != nil || loaded != test.want || strings.Contains(progress.String(), "warning") != test.warns {
			t.Errorf("%s: got %v after %v, want %v:\n%s", name, err, loaded, test.want, &progress)
		}
	}
}
