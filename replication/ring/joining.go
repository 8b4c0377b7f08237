package ring

import (
	"slices"
	"strconv"
	"strings"
)

// join adds a new member, or readmits an existing member with its recorded disk or with an empty
// replacement disk. A disk is a data directory, and the topology records its ID in Member.Disk.
//
// It rejects a non-empty disk that was replaced or whose member was removed. Such a disk has missed
// deletions whose tombstones may have been purged, and would resurrect those keys. It also rejects
// the disk ID of another member, which indicates a copied data directory.
func (t *Topology) join(c Change) error {
	switch {
	case c.Level < t.Level: // feature levels; see features.go
		return refusef("%s runs a version that is too old to read the data of this cluster; "+
			"upgrade it", c.Node)
	case c.Disk == 0:
		return refusef("%s did not report its disk ID", c.Node)
	}

	at, isMember := t.member(c.Node)
	if !isMember {
		if !c.Empty {
			return refusef("%s is not a member, and its disk holds data that the cluster may "+
				"have deleted since; empty its data directory before it joins", c.Node)
		}

		m := Member{ID: c.Node, Weight: max(1, c.Weight), State: Joining, Disk: c.Disk}
		if c.Zone != nil {
			m.Zone = *c.Zone
		}
		if err := m.setAddresses(c); err != nil {
			return err
		}
		if err := t.freeAddress(c); err != nil {
			return err
		}
		t.Members = slices.Insert(t.Members, at, m)
		return t.checkDisk(c.Node, c.Disk)
	}

	m := &t.Members[at]
	isOtherDisk := m.Disk != 0 && m.Disk != c.Disk
	switch {
	case m.State == Lost:
		return refusef("%s was declared dead; it can join again with an empty data directory "+
			"after its replicas have been rebuilt on other nodes", c.Node)
	case isOtherDisk && !c.Empty:
		return refusef("the disk of %s was replaced, and this older disk holds data that the "+
			"cluster may have deleted since; empty the data directory to use it again", c.Node)
	case isOtherDisk && c.Addr != "" && c.Addr != m.Addr:
		return refusef("%s is already a member, at %s; give this node another ID. To have it "+
			"continue as %[1]s with an empty disk, first run: kvd node set %[1]s --advertise %[3]s",
			c.Node, m.Addr, c.Addr)
	}

	// No change is made before every initial member has started. One that is empty has therefore
	// lost a disk, even if that had yet to be recorded.
	hadDisk := m.Disk != 0 || c.Empty
	t.setDisk(m, Disk{ID: c.Disk, IsCatchingUp: c.Empty}, hadDisk)
	if err := m.setAddresses(c); err != nil {
		return err
	}
	return t.checkDisk(c.Node, c.Disk)
}

// AdmitsUnrecorded reports whether the node of a valid Join may start with t before the change is
// made. That is so for a member that has nothing to record but an empty disk: it has no vote, and
// its peers find the partitions that are lost with its previous disk by themselves.
func (t *Topology) AdmitsUnrecorded(c Change) bool {
	at, isMember := t.member(c.Node)
	if c.Do != Join || !c.Empty || !isMember || !HasNewFeatures(t.Level) {
		return false
	}
	m := t.Members[at]
	return m.Disk != 0 && m.setAddresses(c) == nil && m == t.Members[at]
}

// freeAddress lets a joining node take the address of a member that was declared dead. The address
// of any other member is refused.
func (t *Topology) freeAddress(c Change) error {
	holder := t.memberAt(c.Addr)
	switch {
	case holder == nil:
		// The address is free.
	case holder.State == Lost:
		holder.Addr = ""
	default:
		return refusef("%s has the same address as %q, %s; to replace that member, start the "+
			"node with --replace %[2]s or with --id %[2]s; otherwise give it another address",
			c.Node, holder.ID, c.Addr)
	}
	return nil
}

// memberAt returns the member with an address, or nil.
func (t *Topology) memberAt(addr string) *Member {
	at := slices.IndexFunc(t.Members, func(m Member) bool { return m.Addr == addr })
	if at < 0 || addr == "" {
		return nil
	}
	return &t.Members[at]
}

// relocate applies the addresses of a Set to m. A change that names a disk comes from the node
// itself and is refused if that is not the member's disk.
func (t *Topology) relocate(m *Member, c Change) error {
	if c.Disk != 0 && m.Disk != 0 && c.Disk != m.Disk {
		return refusef("%s cannot change its address because its disk is not the one that the "+
			"cluster has recorded for it", m.ID)
	}
	// Members that have exchanged addresses report their new ones one at a time, and addresses must
	// stay unique in between. The member that is recorded at the new address therefore gets the old
	// one.
	if holder := t.memberAt(c.Addr); holder != nil && (c.Swap || holder.State == Lost) {
		holder.Addr = m.Addr
	}
	return m.setAddresses(c)
}

// checkDisk rejects a disk ID that another member has, which indicates a copied data directory.
func (t *Topology) checkDisk(id NodeID, disk uint64) error {
	for _, m := range t.Members {
		if m.ID != id && m.Disk == disk {
			return refusef("%s runs on a copy of the data directory of %s; give it an empty data "+
				"directory", id, m.ID)
		}
	}
	return nil
}

// setAddresses applies the addresses that c specifies to m, and validates them.
func (m *Member) setAddresses(c Change) error {
	if c.Addr != "" {
		m.Addr = c.Addr
	}
	if c.ClientAddr != nil {
		m.ClientAddr = *c.ClientAddr
	}
	if err := checkAddr(c.Node, m.Addr); err != nil {
		return err
	}
	return checkAddr(c.Node, m.ClientAddr)
}

// checkAddr returns an error unless addr is empty or has the form host:port.
func checkAddr(id NodeID, addr string) error {
	colon := strings.LastIndexByte(addr, ':')
	host := addr[:max(0, colon)]
	if strings.HasPrefix(host, "[") && strings.HasSuffix(host, "]") {
		// An IPv6 address may contain colons, so they are removed before the check below.
		host = strings.ReplaceAll(host[1:len(host)-1], ":", "")
	}
	port, err := strconv.ParseUint(addr[colon+1:], 10, 16)
	isBadHost := host == "" || len(host) > 253 || strings.ContainsAny(host, ":/ \t\r\n")
	isBadPort := err != nil || port == 0
	if addr != "" && (isBadHost || isBadPort) {
		return refusef("the address of %s must be host:port, not %q", id, addr)
	}
	return nil
}
