package gate

import (
	"context"

	"kvd/replication/fields"
	"kvd/replication/wire"
)

// serveMulti serves a multi-key request. Its elements are independent, so a denied one fails alone.
func (c *conn) serveMulti(ctx context.Context, req, dst []byte) ([]byte, error) {
	if c.allow(checkMulti, req) == nil {
		return c.node.Call(ctx, req, dst)
	}
	if err := c.allow(anyUser, req); err != nil {
		return c.deny(dst, err), nil
	}

	elements, err := wire.DecodeMulti(req)
	if err != nil {
		return refuse(dst, err), nil
	}

	kind := wire.Kind(req[0])
	responses := make([][]byte, len(elements))
	allowed := []byte{byte(kind)}
	indexes := []int(nil)
	for i, element := range elements {
		if err := c.allow(checkElement, element); err != nil {
			responses[i] = c.deny(nil, err)
			continue
		}
		allowed = fields.AppendField(allowed, element)
		indexes = append(indexes, i)
	}

	if len(indexes) == 0 {
		return wire.AppendMultiResponse(dst, kind, responses), nil
	}

	resp, err := c.node.Call(ctx, allowed, nil)
	if err != nil {
		return dst, err
	}

	body, err := wire.DecodeResponse(resp)
	if err != nil {
		return append(dst, resp...), nil // nothing was executed
	}

	executed, err := wire.DecodeMultiResponse(body, kind, len(indexes))
	if err != nil {
		return wire.AppendText(dst, wire.StatusInDoubt, err), nil
	}

	for j, i := range indexes {
		responses[i] = executed[j]
	}
	return wire.AppendMultiResponse(dst, kind, responses), nil
}
