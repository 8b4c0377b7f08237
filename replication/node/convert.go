package node

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"kvd/replication/internal/standalone"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file converts a standalone node to the first member of a new cluster. An administrator
// starts the conversion (changeConversion), the node copies its data into partitions while it keeps
// serving (Convert), and the server then stops it and writes the first topology
// (cluster.BecomeMember).

// changeConversion starts or aborts the conversion to a cluster, and returns its progress. With
// onlyPlan, it only checks that this is possible.
func (n *Node) changeConversion(ctx context.Context, change ring.Change,
	onlyPlan bool) (g wire.Conversion, err error) {
	switch {
	case !n.store.HasObjectLayout():
		err = &ring.ChangeError{Reason: "the data directory has the legacy layout and cannot be " +
			"converted to a cluster; migrate it with kvd adopt"}
	case change.Do == ring.Abort && onlyPlan:
		err = n.store.CheckAbort()
	case change.Do == ring.Abort:
		if err = n.store.AbortConversion(change.Caller); err == nil {
			n.wakeConversion()
		}
	case onlyPlan && n.store.IsConverting():
		// The conversion has started, so there is nothing left to check.
	case onlyPlan:
		err = n.store.CheckConversion(ctx)
	default:
		if err = n.store.StartConversion(ctx, change.Node, change.Caller); err == nil {
			n.wakeConversion()
		}
	}

	if large, ok := errors.AsType[*standalone.TooLargeError](err); ok {
		err = &ring.ChangeError{Reason: describeTooLarge(large)}
	}

	_, isOther := errors.AsType[*ring.IdentityError](err)
	_, isFull := errors.AsType[*standalone.SpaceError](err)
	if isOther || isFull || err == standalone.ErrNotConverting || err == standalone.ErrAllCopied {
		err = &ring.ChangeError{Reason: err.Error()}
	}
	return n.conversionStatus(), err
}

func (n *Node) conversionStatus() wire.Conversion {
	g := wire.Conversion{IsConverting: n.store.IsConverting(), Copied: n.store.CopiedCount(),
		Certificates: n.options.Certificates}
	if why := n.conversionErr.Load(); why != nil {
		g.Waits = (*why).Error()
	}
	return g
}

// describeTooLarge names the keys that prevent a conversion.
func describeTooLarge(e *standalone.TooLargeError) string {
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

func (n *Node) wakeConversion() {
	select {
	case n.conversionWake <- struct{}{}:
	default:
	}
}

// Convert waits for a request to convert this node to a cluster, and then copies its data into
// partitions. It returns nil when all data is copied; the caller must then stop the node and call
// cluster.BecomeMember. After an error, Convert can be called again to resume.
func (n *Node) Convert(ctx context.Context) error {
	if n.store.MemberID() != "" { // begun before a restart, or by an earlier call
		n.wakeConversion()
	}

	for {
		select {
		case <-n.conversionWake:
			n.conversionErr.Store(nil)
			isCopied, err := n.store.Convert(ctx)
			if err != nil {
				n.conversionErr.Store(&err)
			}
			if isCopied || err != nil {
				return err
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// MemberID returns the member ID that the node will have after its conversion to a cluster, or ""
// if no conversion was requested.
func (n *Node) MemberID() ring.NodeID { return n.store.MemberID() }
