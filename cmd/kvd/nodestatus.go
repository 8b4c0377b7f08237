package main

import (
	"context"
	"encoding/json"
	"fmt"

	"kvd/netquic"
	"kvd/replication"
)

// nodeStatus is replication.Status with the transport that this program gives it.
type nodeStatus struct {
	replication.Status
	Transport netquic.Metrics `json:"transport"`
	Backup    *backupStatus   `json:"backup"`
}

func statusOf(ctx context.Context, c *replication.Client) (s nodeStatus, err error) {
	raw, err := c.Status(ctx)
	if err != nil {
		return s, err
	}
	if err := json.Unmarshal(raw, &s); err != nil {
		return s, fmt.Errorf("decode the status response: %w", err)
	}
	return s, nil
}
