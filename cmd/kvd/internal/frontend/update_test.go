package frontend_test

import (
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

func appendX(old []byte) ([]byte, error) { return append(old, 'x'), nil }

func TestUpdatesOfOneClientTakeTurns(t *testing.T) {
	eachClient(t, func(t *testing.T, c *client.ClusterClient, _ *link, _ frontend.Options) {
		const n = 64
		key := []byte("atomic/k")
		var calls atomic.Int64
		var all sync.WaitGroup
		for range n {
			all.Go(func() {
				_, err := c.Update(t.Context(), key, func(old []byte) ([]byte, error) {
					calls.Add(1)
					time.Sleep(time.Millisecond)
					return appendX(old)
				})
				if err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()
		expectValue(t, c, key, strings.Repeat("x", n))
		// A call sees its own read, and then the state at its turn.
		if calls.Load() > 2*n {
			t.Errorf("%d updates took %d attempts", n, calls.Load())
		}
	})
}

func TestUpdateWithinAnUpdateOfTheSameKey(t *testing.T) {
	eachClient(t, func(t *testing.T, c *client.ClusterClient, _ *link, _ frontend.Options) {
		key := []byte("atomic/k")
		_, err := c.Update(t.Context(), key, func(old []byte) (_ []byte, err error) {
			if old == nil {
				_, err = c.Update(t.Context(), key, appendX)
			}
			return append(old, 'y'), err
		})
		if err != nil {
			t.Error(err)
		}
		expectValue(t, c, key, "xy")
	})
}

func TestUpdateSetsOrKeepsTheExpiry(t *testing.T) {
	eachClient(t, func(t *testing.T, c *client.ClusterClient, _ *link, _ frontend.Options) {
		key := []byte("atomic/k")
		for _, step := range []struct {
			options client.WriteOptions
			want    time.Duration
		}{
			{client.WriteOptions{TTL: time.Hour}, time.Hour},
			{client.WriteOptions{}, time.Hour},
			{client.WriteOptions{Expires: time.Now().Add(time.Minute)}, time.Minute},
			{once("keeps"), time.Minute},
			{client.WriteOptions{TTL: time.Hour, IdempotencyKey: "sets"}, time.Hour},
		} {
			_, err := c.UpdateWith(t.Context(), key, appendX, step.options)
			v, readErr := c.Get(t.Context(), key, client.ReadOptions{Detail: true})
			if err != nil || readErr != nil || v.TTL.Round(time.Minute) != step.want {
				t.Errorf("%+v: the TTL is %v: %v, %v", step, v.TTL, err, readErr)
			}
		}
		remove := func([]byte) ([]byte, error) { return nil, nil }
		if _, err := c.UpdateWith(t.Context(), key, remove, client.WriteOptions{TTL: time.Hour}); err != nil {
			t.Error(err)
		}
		expectValue(t, c, key, "")
	})
}

func TestRepeatedUpdateDoesNotCallItsFunction(t *testing.T) {
	eachClient(t, func(t *testing.T, c *client.ClusterClient, _ *link, _ frontend.Options) {
		key := []byte("atomic/k")
		for name, next := range map[string][]byte{"put": []byte("new"), "delete": nil} {
			put(t, c, key, strings.Repeat("v", 1<<20+1)) // more than a record can hold
			calls := 0
			fail := func([]byte) ([]byte, error) { calls++; return nil, client.ErrInDoubt }
			if _, err := c.UpdateWith(t.Context(), key, fail, once(name)); err != client.ErrInDoubt || calls != 1 {
				t.Errorf("after %d calls of a function that fails: %v", calls, err)
			}

			first, err := c.UpdateWith(t.Context(), key, func([]byte) ([]byte, error) {
				time.Sleep(3 * time.Second) // longer than an attempt may take
				return next, nil
			}, once(name))
			expectValue(t, c, key, string(next))
			again, againErr := c.UpdateWith(t.Context(), key, fail, once(name))
			isPut := first.Version > 0
			if err != nil || againErr != nil || !reflect.DeepEqual(first, again) || isPut != (next != nil) {
				t.Errorf("%s: first %+v, %v; then %+v, %v", name, first, err, again, againErr)
			}
		}
	})
}
