// Package setup implements "kvd setup", which turns packaged services into a cluster and gives
// clients access to it.
//
// Every command validates what it can before it changes anything, and can be repeated: after an
// interruption it continues, and after a success it changes nothing. No command deletes data.
package setup
