package collection

import (
	"bytes"
	"math"
	"slices"
)

// Change replaces the score of a member. NaN stands for a member that does not exist.
type Change struct {
	Name     []byte
	Old, New float64
}

// Ranking is a sorted set in memory. The rank of a member is its index in Members.
type Ranking struct {
	Members []Member           // in order
	scores  map[string]float64 // by name; nil until IndexNames
}

// IndexNames makes Score take constant time from now on.
func (r *Ranking) IndexNames() {
	r.scores = make(map[string]float64, len(r.Members))
	for _, m := range r.Members {
		r.scores[string(m.Name)] = m.Score
	}
}

// Score returns the score of a member, or NaN if it does not exist.
func (r *Ranking) Score(name []byte) float64 {
	if score, ok := r.scores[string(name)]; ok {
		return score
	}
	for i := 0; r.scores == nil && i < len(r.Members); i++ {
		if bytes.Equal(r.Members[i].Name, name) {
			return r.Members[i].Score
		}
	}
	return math.NaN()
}

// Rank returns the number of members that precede m.
func (r *Ranking) Rank(m Member) int {
	rank, _ := slices.BinarySearchFunc(r.Members, m, Compare)
	return rank
}

// Remove removes Members[from:to].
func (r *Ranking) Remove(from, to int) {
	for _, m := range r.Members[from:to] {
		delete(r.scores, string(m.Name))
	}
	r.Members = slices.Delete(r.Members, from, to)
}

// Replace removes existing members, and then adds members with new names. Both must be in order.
// Each of the two steps moves a member at most once.
func (r *Ranking) Replace(removed, added []Member) {
	// Close the gaps from left to right. rest holds the members that have not moved yet.
	kept := r.Members[:0]
	rest := Ranking{Members: r.Members}
	for _, m := range removed {
		at := rest.Rank(m)
		kept = append(kept, rest.Members[:at]...)
		rest.Members = rest.Members[at+1:]
		delete(r.scores, string(m.Name))
	}

	// Extend the slice, and open the gaps from right to left. A member moves by the number of new
	// members that precede it.
	rest.Members = append(kept, rest.Members...)
	r.Members = append(rest.Members, added...)
	for i, m := range slices.Backward(added) {
		at := rest.Rank(m)
		copy(r.Members[at+i+1:], rest.Members[at:])
		r.Members[at+i] = m
		rest.Members = rest.Members[:at]
		if r.scores != nil {
			r.scores[string(m.Name)] = m.Score
		}
	}
}
