package status

import (
	"context"
	"encoding/json"
	"fmt"

	"kvd/netquic"
	"kvd/replication"
)

// Node is a replication.Status with the concrete types that kvd uses for Transport and Backup.
type Node struct {
	replication.Status
	Transport netquic.Metrics `json:"transport"`
	Backup    *Backup         `json:"backup"`
}

func Fetch(ctx context.Context, c *replication.Client) (s Node, err error) {
	raw, err := c.Status(ctx)
	if err != nil {
		return s, err
	}
	if err := json.Unmarshal(raw, &s); err != nil {
		return s, fmt.Errorf("decode the status response: %w", err)
	}
	return s, nil
}
