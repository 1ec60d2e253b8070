"""Operations of HTTP push."""
