package executor

// A list or a sorted set is stored either as a single value or in pages, which are separate keys;
// see package hashpages. One that fits in a single value could have either form. Pages are
// preferred, unless they would make the commit too large.

// optionalPages decides whether a transaction stores collections in pages where it has the choice.
type optionalPages struct {
	arePreferred bool
	wereChosen   bool // by the current command
}

// PrefersPages implements the function of the same name in package frontend.
func (t *txn) PrefersPages() bool {
	t.pages.wereChosen = t.pages.arePreferred && t.isAtomic
	return t.pages.wereChosen
}

// needsSingleValues reports whether a command of a cluster should run again without the preference.
// Pages take more space than a single value, so they could exceed a commit that it fits in.
func (t *txn) needsSingleValues() bool { return t.pages.wereChosen && !t.fits() }
