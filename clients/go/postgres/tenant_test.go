package postgres

import (
	"errors"
	"math"
	"testing"

	"github.com/jackc/pgx/v5/pgtype"
)

func TestTenantsHaveTheFormThatTheDatabaseHashes(t *testing.T) {
	type accountID int32
	type uuid [16]byte
	const text = "ab000000-0000-0000-0000-0000000000cd"
	id := uuid{0: 0xab, 15: 0xcd}
	for tenant, want := range map[any]string{
		accountID(-7): "-7", uint8(7): "7", "Zoë": "Zoë", id: text, text: text, pgtype.UUID{Bytes: id, Valid: true}: text,
	} {
		if got, err := tenantText(tenant, false); got != want || err != nil {
			t.Errorf("%#v became %q, %v; want %q", tenant, got, err, want)
		}
	}
}

func TestOtherTenantsAreRejected(t *testing.T) {
	for _, tenant := range []any{nil, 1.0, new(int), make([]byte, 16), [4]byte{}, pgtype.UUID{}} {
		if _, err := tenantText(tenant, true); !errors.Is(err, ErrInvalidTenant) {
			t.Errorf("%#v gave %v", tenant, err)
		}
	}
}

func TestAnotherSpellingOfAUUIDNeedsTextTenants(t *testing.T) {
	for _, tenant := range []string{"ab0000000000000000000000000000cd", "{ab000000-0000-0000-0000-0000000000cd}"} {
		if _, err := tenantText(tenant, false); !errors.Is(err, ErrInvalidTenant) {
			t.Errorf("%s gave %v", tenant, err)
		}
		if got, _ := tenantText(tenant, true); got != tenant {
			t.Errorf("%s became %q", tenant, got)
		}
	}
}

func TestModuloSlotsAreNotNegative(t *testing.T) {
	if slot, err := moduloSlot("-9223372036854775808", 480); slot != math.MinInt64%480+480 || err != nil {
		t.Errorf("got %d, %v", slot, err)
	}
}
