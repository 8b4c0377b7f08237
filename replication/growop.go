package replication

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// growOp answers whoever wants a node by itself to become the first of a cluster. Any other change
// of the members is for a node of one.
func (n *Node) growOp(ctx context.Context, req, dst []byte) []byte {
	var change ring.Change
	op, err := wire.DecodeOp(req)
	if err != nil || json.Unmarshal(op.Change, &change) != nil ||
		change.Do != ring.Grow && change.Do != ring.Abort {
		return n.answer(ctx, req, dst)
	}
	switch {
	case n.draining.Load():
		err = wire.ErrDraining
	case !n.pairs.CanGrow():
		err = &ring.ChangeError{Reason: "the data directory has the legacy layout and cannot be " +
			"converted to a cluster; migrate it with kvd adopt"}
	case change.Do == ring.Abort && op.OnlyPlan:
		err = n.pairs.CanStopGrowing()
	case change.Do == ring.Abort:
		if err = n.pairs.StopGrowing(); err == nil {
			n.tellGrowth()
		}
	case op.OnlyPlan && n.pairs.isGrowing():
	case op.OnlyPlan:
		err = n.pairs.CanGrowNow(ctx)
	default:
		if err = n.pairs.StartGrowing(ctx, change.Node); err == nil {
			n.tellGrowth()
		}
	}
	if large, ok := errors.AsType[*TooLargeError](err); ok {
		err = &ring.ChangeError{Reason: large.inWords()}
	}
	_, isOther := errors.AsType[*IdentityError](err)
	_, isFull := errors.AsType[*RoomError](err)
	if isOther || isFull || err == errNotGrowing || err == errAllCopied {
		err = &ring.ChangeError{Reason: err.Error()}
	}
	if err != nil {
		return wire.AppendOpError(dst, err, false)
	}
	text, err := json.Marshal(n.growth())
	if err != nil {
		panic(err) // it has nothing that cannot be encoded
	}
	return append(append(dst, byte(wire.StatusOK)), text...)
}

func (n *Node) growth() wire.Growth {
	g := wire.Growth{IsGrowing: n.pairs.isGrowing(), Copied: n.pairs.CopiedCount(),
		Certificates: n.options.Certificates}
	if why := n.growthWaits.Load(); why != nil {
		g.Waits = (*why).Error()
	}
	return g
}

// inWords names the pairs that are in the way.
func (e *TooLargeError) inWords() string {
	var keys []string
	for _, key := range e.Keys {
		text := fmt.Sprintf("%q", key)
		if len(key) > 64 {
			text = fmt.Sprintf("%q... (%d bytes)", key[:64], len(key))
		}
		keys = append(keys, text)
	}
	if more := e.Pairs - len(keys); more > 0 {
		keys = append(keys, fmt.Sprintf("and %d more", more))
	}
	return fmt.Sprintf("a cluster limits keys to %d bytes and values to %d bytes; these keys "+
		"exceed a limit: %s",
		wire.MaxObjectKeyBytes, wire.MaxObjectValueBytes, strings.Join(keys, ", "))
}

func (n *Node) tellGrowth() {
	select {
	case n.grows <- struct{}{}:
	default:
	}
}

// Grow waits for a request to convert this node to a cluster, and then copies its data into
// partitions. It returns nil when all data is copied; the caller must then stop the node and call
// BecomeMember. After an error, Grow can be called again to resume.
func (n *Node) Grow(ctx context.Context) error {
	if n.pairs.GrowsInto() != "" { // a life before has begun, or an earlier call
		n.tellGrowth()
	}
	for {
		select {
		case <-n.grows:
			n.growthWaits.Store(nil)
			isGrown, err := n.pairs.Grow(ctx)
			if err != nil {
				n.growthWaits.Store(&err)
			}
			if isGrown || err != nil {
				return err
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// GrowsInto calls [Pairs.GrowsInto] on the node's database.
func (n *Node) GrowsInto() ring.NodeID { return n.pairs.GrowsInto() }

// BecomeMember completes the conversion after Grow, and bootstraps the cluster that o describes.
// The node must have stopped serving requests.
func (n *Node) BecomeMember(o ClusterOptions) error { return becomeMember(n.pairs, o) }

// GrowsInto returns the member ID that the standalone node will have after its conversion to a
// cluster, or "" if no conversion was requested.
func (p *Pairs) GrowsInto() ring.NodeID {
	p.growth.mu.RLock()
	defer p.growth.mu.RUnlock()
	return p.growth.self
}
