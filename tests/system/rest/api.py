"""A collection of products in FastAPI, as its tutorial would write one. Usage: api.py PORT"""

import sys

import uvicorn
from fastapi import FastAPI, HTTPException
from pydantic import BaseModel


class Product(BaseModel):
    name: str
    price: float


app = FastAPI()
products: dict[str, Product] = {}


@app.get("/v1/products")
def list_products() -> dict[str, Product]:
    return products


@app.put("/v1/products/{key}")
def put_product(key: str, product: Product) -> Product:
    products[key] = product
    return product


@app.delete("/v1/products/{key}", status_code=204)
def delete_product(key: str) -> None:
    if products.pop(key, None) is None:
        raise HTTPException(status_code=404)


uvicorn.run(app, host="127.0.0.1", port=int(sys.argv[1]), log_level="warning")
