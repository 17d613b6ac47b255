package query

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
)

// position is the sort key of a list item. Its String method returns the token for the page that starts at that item.
type position struct {
	number uint64
	text   string
	byName bool // sorted by text only
}

func (p position) String() string {
	if p.byName {
		return p.text
	}
	return strconv.FormatUint(p.number, 10) + "." + p.text
}

func (p position) compare(o position) int {
	return cmp.Or(cmp.Compare(p.number, o.number), cmp.Compare(p.text, o.text))
}

// Order is the order of a list's items. It also determines the form of the page tokens.
type Order[T any] struct {
	positionOf func(T) position
	byName     bool
}

// ByIndex sorts items by log index, then by ID.
func ByIndex[T any](key func(T) (index uint64, id string)) Order[T] {
	return Order[T]{positionOf: func(item T) position {
		index, id := key(item)
		return position{number: index, text: id}
	}}
}

// ByName sorts items by a unique name. As in Nomad, the parts of a compound name should be joined with dots.
func ByName[T any](name func(T) string) Order[T] {
	return Order[T]{byName: true, positionOf: func(item T) position { return position{text: name(item), byName: true} }}
}

// token parses next_token as a position of the given kind.
func (o Options) token(byName bool) (position, error) {
	if byName {
		return position{text: o.NextToken, byName: true}, nil
	}
	number, text, _ := strings.Cut(o.NextToken, ".")
	n, err := strconv.ParseUint(number, 10, 64)
	if err != nil {
		return position{}, invalid("invalid next_token %q: use the token returned with the previous page", o.NextToken)
	}
	return position{number: n, text: text}, nil
}

// List is the response to a list request, before it is sorted, filtered and cut into pages.
type List[T any] struct {
	Items []T    // in any order; Page does not modify them
	Index uint64 // see Result.Index
	Order Order[T]

	// Render returns what the response shows of an item. If it is nil, the response shows the item itself.
	Render func(T) any
	// FilterOn returns the value to which the request's filter applies. If it is nil, that is the rendered item.
	FilterOn func(T) any
}

// Page returns the page of the list that o asks for.
func (l List[T]) Page(o Options) Result {
	if l.Render == nil {
		l.Render = func(item T) any { return item }
	}
	if l.FilterOn == nil {
		l.FilterOn = l.Render
	}
	fail := func(err error) Result { return Result{Index: l.Index, Err: err} }

	keep, err := o.CompileFilter()
	if err != nil {
		return fail(err)
	}
	items, err := l.remaining(o)
	if err != nil {
		return fail(err)
	}

	page := []any{}
	for _, item := range items {
		if keep != nil {
			ok, err := keep(l.FilterOn(item))
			if err != nil {
				return fail(err)
			}
			if !ok {
				continue
			}
		}
		if o.PerPage > 0 && len(page) == o.PerPage {
			return Result{Body: page, Index: l.Index, Next: l.Order.positionOf(item).String()}
		}
		page = append(page, l.Render(item))
	}
	return Result{Body: page, Index: l.Index}
}

// remaining returns the items in the requested direction, starting at o.NextToken.
func (l List[T]) remaining(o Options) ([]T, error) {
	positionOf := l.Order.positionOf
	compare := position.compare
	if o.Reverse {
		compare = func(a, b position) int { return b.compare(a) }
	}
	items := slices.Clone(l.Items)
	slices.SortFunc(items, func(a, b T) int { return compare(positionOf(a), positionOf(b)) })
	if o.NextToken == "" {
		return items, nil
	}

	start, err := o.token(l.Order.byName)
	if err != nil {
		return nil, err
	}
	first, _ := slices.BinarySearchFunc(items, start, func(item T, p position) int {
		return compare(positionOf(item), p)
	})
	return items[first:], nil
}
