//go:build unix

package service

import (
	"errors"
	"fmt"
	"os"
	"os/user"
	"strconv"
	"syscall"
)

// AsOwner calls fn with the permissions of the owner of dir if the process runs as root, and
// otherwise with its own. The files that fn creates then belong to that user, and a symbolic link
// in the directory cannot make root read or write another file.
//
// The change affects all goroutines, so no other goroutine may access files meanwhile.
func AsOwner(dir string, fn func() error) (err error) {
	if os.Geteuid() != 0 {
		return fn()
	}

	info, err := os.Stat(dir)
	if err != nil {
		return err
	}

	owner := info.Sys().(*syscall.Stat_t)
	uid := int(owner.Uid)
	gid := int(owner.Gid)
	if uid == 0 {
		return fn()
	}

	groups, err := os.Getgroups()
	if err != nil {
		return err
	}

	ownGroup := os.Getegid()
	defer func() {
		restored := errors.Join(syscall.Seteuid(0), syscall.Setegid(ownGroup),
			syscall.Setgroups(groups))
		if restored != nil {
			err = errors.Join(err, restored)
		}
	}()

	err = errors.Join(syscall.Setgroups(groupsOf(uid)), syscall.Setegid(gid), syscall.Seteuid(uid))
	if err != nil {
		return fmt.Errorf("switch to the owner of %s: %w", dir, err)
	}
	return fn()
}

// groupsOf returns the groups of a user, as far as they can be determined.
func groupsOf(uid int) (groups []int) {
	u, err := user.LookupId(strconv.Itoa(uid))
	if err != nil {
		return nil
	}
	ids, _ := u.GroupIds()
	for _, id := range ids {
		if n, err := strconv.Atoi(id); err == nil {
			groups = append(groups, n)
		}
	}
	return groups
}
