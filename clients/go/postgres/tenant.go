package postgres

import (
	"fmt"
	"reflect"
	"regexp"
	"strconv"

	"github.com/jackc/pgx/v5/pgtype"
)

// PostgreSQL reads the first form, and prints the second.
var (
	anyUUID     = regexp.MustCompile(`^(?i)\{?([0-9a-f]{4}-?){8}\}?$`)
	printedUUID = regexp.MustCompile(`^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$`)
)

// tenantText returns the form that the database hashes.
func tenantText(tenant any, isText bool) (string, error) {
	if id, ok := tenant.(pgtype.UUID); ok && id.Valid {
		return id.String(), nil
	}
	switch value, uuid := reflect.ValueOf(tenant), reflect.TypeFor[[16]byte](); {
	case value.CanInt():
		return strconv.FormatInt(value.Int(), 10), nil
	case value.CanUint():
		return strconv.FormatUint(value.Uint(), 10), nil
	case value.Kind() == reflect.Array && value.CanConvert(uuid):
		return pgtype.UUID{Bytes: value.Convert(uuid).Interface().([16]byte), Valid: true}.String(), nil
	case value.Kind() == reflect.String:
		text := value.String()
		if !isText && anyUUID.MatchString(text) && !printedUUID.MatchString(text) {
			return "", fmt.Errorf("%w: %s is not in lower case with hyphens, as a uuid column hashes it; "+
				"convert it, or set Config.TextTenants if the column is text", ErrInvalidTenant, text)
		}
		return text, nil
	}
	return "", fmt.Errorf("%w: expected an integer, a UUID or a string, found %#v", ErrInvalidTenant, tenant)
}

// moduloSlot returns the non-negative remainder.
func moduloSlot(tenant string, modulus int) (int, error) {
	number, err := strconv.ParseInt(tenant, 10, 64)
	if err != nil {
		return 0, fmt.Errorf("%w: with a modulus, expected an integer, found %q", ErrInvalidTenant, tenant)
	}
	return (int(number%int64(modulus)) + modulus) % modulus, nil
}
