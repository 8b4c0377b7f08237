// Package demo implements "kvd demo". The demo starts a temporary cluster of kvd child processes,
// imports a directory of files, keeps writing while it kills a node and destroys its disk, and adds
// nodes. Its clients send each request to the next running node. At the end it verifies that no
// acknowledged write or delete was lost, that transfers between accounts have kept their total, and
// that a watcher of the change feed has an exact copy.
package demo
