package main

import (
	"fmt"
	"go/ast"
	"go/constant"
	"go/token"
	"go/types"
	"slices"
)

// values adds the mutants that vary the fields, arguments or operands of an expression.
func (p *planter) values(e ast.Expr) {
	if e.Pos() < p.textEnd {
		return
	}
	if p.makesText(e) {
		p.textEnd = e.End()
		return
	}
	switch e := e.(type) {
	case *ast.CompositeLit:
		p.fields(e)
	case *ast.CallExpr:
		p.arguments(e)
	case *ast.BinaryExpr:
		p.operands(e)
	}
}

// makesText reports whether an expression is a string or formats its arguments. Its parts do not vary:
// a message decides nothing, and a varied path could name a file that is not the test's.
func (p *planter) makesText(e ast.Expr) bool {
	if call, ok := e.(*ast.CallExpr); ok {
		if f, ok := p.info.TypeOf(call.Fun).Underlying().(*types.Signature); ok && f.Variadic() {
			rest, _ := f.Params().At(f.Params().Len() - 1).Type().(*types.Slice)
			if rest != nil && types.Identical(rest.Elem(), types.Universe.Lookup("any").Type()) {
				return true
			}
		}
	}
	return is(p.info.TypeOf(e), types.IsString)
}

func is(t types.Type, kind types.BasicInfo) bool {
	if t == nil {
		return false
	}
	b, ok := t.Underlying().(*types.Basic)
	return ok && b.Info()&kind != 0
}

// isData reports whether the zero value of a type is ordinary data. Strings and ids, which are
// arrays, may become paths. A nil pointer, interface or function mostly makes the code panic.
func isData(t types.Type) bool {
	switch u := t.Underlying().(type) {
	case *types.Slice, *types.Map:
		return true
	case *types.Struct:
		return t.String() == "time.Time" ||
			u.NumFields() > 0 && !slices.ContainsFunc(slices.Collect(u.Fields()), func(f *types.Var) bool { return !isData(f.Type()) })
	}
	return is(t, types.IsBoolean|types.IsNumeric)
}

func (p *planter) fields(literal *ast.CompositeLit) {
	for _, e := range literal.Elts {
		field, ok := e.(*ast.KeyValueExpr)
		if !ok {
			continue
		}
		key, _ := field.Key.(*ast.Ident)
		if v, ok := p.info.Uses[key].(*types.Var); ok && v.IsField() && !p.isBoolLiteral(field.Value) {
			p.vary(field.Value, "", field)
		}
	}
}

// arguments varies only what the module's own functions and a few pure ones get, so never an argument
// of a system call.
func (p *planter) arguments(call *ast.CallExpr) {
	id, _ := call.Fun.(*ast.Ident)
	if s, ok := call.Fun.(*ast.SelectorExpr); ok {
		id = s.Sel
	}
	callee := p.info.Uses[id]
	if callee == nil || p.info.Types[call.Fun].IsType() || call.Ellipsis.IsValid() {
		return
	}
	name := callee.Name()
	if f, ok := callee.(*types.Func); ok {
		name = f.FullName()
	}
	own := callee.Pkg() != nil && p.own[callee.Pkg().Path()]
	for i, arg := range call.Args {
		if i > 0 && (own || name == "cmp.Compare") {
			p.swap(call.Args[i-1], arg, call)
		}
		if own || name == "min" || name == "max" || name == "(time.Time).Add" {
			p.vary(arg, " in "+callee.Name(), arg)
		}
	}
}

// operands varies the sides of a comparison. A test that pins the boundary also pins a plain number, so
// numbers vary only as terms. Durations vary, because few tests can hit their boundary.
func (p *planter) operands(e *ast.BinaryExpr) {
	if e.Op.Precedence() != token.EQL.Precedence() {
		return
	}
	for _, operand := range []ast.Expr{e.X, e.Y} {
		t := p.info.TypeOf(operand)
		if is(t, types.IsBoolean) || t.String() == "time.Duration" && !p.isZero(e.X) && !p.isZero(e.Y) {
			p.vary(operand, " in comparison", operand)
		}
		p.terms(operand)
	}
}

// terms drops each term of a sum or difference.
func (p *planter) terms(e ast.Expr) {
	if !p.isSum(e) {
		return
	}
	sum := ast.Unparen(e).(*ast.BinaryExpr)
	for _, term := range []ast.Expr{sum.X, sum.Y} {
		if p.isSum(term) {
			p.terms(term)
		} else {
			p.vary(term, " in sum", term)
		}
	}
}

func (p *planter) isSum(e ast.Expr) bool {
	b, ok := ast.Unparen(e).(*ast.BinaryExpr)
	return ok && (b.Op == token.ADD || b.Op == token.SUB) && p.info.Types[e].Value == nil
}

// vary adds the mutants that replace a value by zero, or a Boolean by either constant.
func (p *planter) vary(e ast.Expr, place string, named ast.Node) {
	v := p.info.Types[e]
	switch {
	case v.IsNil() || !isData(v.Type) || p.isZero(e):
	case is(v.Type, types.IsBoolean):
		if _, hasMutants := ast.Unparen(e).(*ast.BinaryExpr); hasMutants {
			return
		}
		if v.Value == nil || constant.BoolVal(v.Value) {
			p.wrap(e, "(!"+p.add("clear"+place, named)+" && (", "))")
		}
		if v.Value == nil || !constant.BoolVal(v.Value) {
			p.wrap(e, "("+p.add("set"+place, named)+" || (", "))")
		}
	case is(v.Type, types.IsInteger):
		// Unlike a call, a shift leaves an untyped constant to take its type from the context.
		p.wrap(e, "((", fmt.Sprintf(") << _mutantPick(%s, 64, 0))", p.add("zero"+place, named)))
	case v.Value == nil:
		p.wrap(e, "_mutantZero("+p.add("zero"+place, named)+", ", ")")
	}
}

// isZero reports whether an expression is the number 0, a literal without elements, or a new slice or map.
func (p *planter) isZero(e ast.Expr) bool {
	switch e := e.(type) {
	case *ast.CompositeLit:
		return len(e.Elts) == 0
	case *ast.CallExpr:
		if p.text(e.Fun) == "make" {
			return true
		}
	}
	v := p.info.Types[e]
	return v.Value != nil && is(v.Type, types.IsNumeric) && constant.Sign(v.Value) == 0
}

// swap exchanges two arguments of one type. It evaluates each of them twice.
func (p *planter) swap(a, b ast.Expr, call *ast.CallExpr) {
	t := p.info.TypeOf(a)
	_, pointer := t.Underlying().(*types.Pointer)
	if !types.Identical(t, p.info.TypeOf(b)) || !isData(t) && !pointer || !p.isVariable(a) || !p.isVariable(b) ||
		p.text(a) == p.text(b) {
		return
	}
	on := p.add(fmt.Sprintf("swap %s and %s", p.text(a), p.text(b)), call.Fun)
	p.wrap(a, fmt.Sprintf("_mutantPick(%s, %s, ", on, p.text(b)), ")")
	p.wrap(b, fmt.Sprintf("_mutantPick(%s, %s, ", on, p.text(a)), ")")
}

// isVariable reports whether an expression only names a variable or a field, so it has no side effect.
func (p *planter) isVariable(e ast.Expr) bool {
	switch e := e.(type) {
	case *ast.Ident:
		_, ok := p.info.Uses[e].(*types.Var)
		return ok
	case *ast.SelectorExpr:
		return p.isVariable(e.X)
	}
	return false
}
