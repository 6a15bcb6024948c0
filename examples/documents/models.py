"""The service's tables. A document's text is not among them: it exists only in its tasks, encrypted."""

from sqlalchemy import ForeignKey, String, Text
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    pass


class Customer(Base):
    __tablename__ = "customers"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(String(100))
    billed_tokens: Mapped[int] = mapped_column(default=0)


class Document(Base):
    __tablename__ = "documents"
    id: Mapped[int] = mapped_column(primary_key=True)
    customer_id: Mapped[int] = mapped_column(ForeignKey("customers.id"), index=True)
    task_id: Mapped[str] = mapped_column(String(32), default="")


class Summary(Base):
    __tablename__ = "summaries"
    document_id: Mapped[int] = mapped_column(ForeignKey("documents.id"), primary_key=True)
    paragraph: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str] = mapped_column(Text)
    tokens: Mapped[int]
